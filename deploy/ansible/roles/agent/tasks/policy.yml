---
# Applies agent_todo.policies. As in enrol.yml, a failed command stops only its tenant.
- name: Bring the policies in line with their files
  vars:
    agent_policy_options: ["-", --tenant, "{{ agent_wanted.tenant }}"]
    agent_policy_text: "{{ lookup('ansible.builtin.file', agent_wanted.file, rstrip=false) or ' ' }}"
    # With --check a new tenant has not been made, so there is nothing to compare with.
    agent_policy_changes: "{{ item.stdout_lines | default(['the tenant is new, and so are all rules']) }}"
    agent_policy_differs: >-
      {{ agent_wanted.tenant not in agent_refusals and 'this policy is in force already' not in agent_policy_changes }}
  run_once: true
  block:
    - name: Compare the files with the policies in force
      ansible.builtin.command:
        argv: "{{ ['wgmap', 'policy', 'diff'] + agent_policy_options }}"
        stdin: "{{ agent_policy_text }}"
        stdin_add_newline: false
      loop: "{{ agent_todo.policies if agent_answers else [] }}"
      loop_control:
        label: "{{ item.tenant }}"
      vars:
        agent_wanted: "{{ item }}"
      delegate_to: "{{ agent_enroller }}"
      register: agent_policy_diffs
      changed_when: false
      failed_when: agent_policy_diffs.rc is not defined
      check_mode: false
      when: item.tenant not in agent_refusals and not (ansible_check_mode and item.is_new)

    - name: Show what the policies change
      ansible.builtin.debug:
        msg: "{{ ['tenant ' ~ agent_wanted.tenant ~ ': ' ~ agent_wanted.file] + agent_policy_changes }}"
      loop: "{{ agent_policy_diffs.results }}"
      loop_control:
        label: "{{ item.item.tenant }}"
      vars:
        agent_wanted: "{{ item.item }}"
      changed_when: ansible_check_mode
      when: agent_policy_differs

    - name: Apply the policies
      ansible.builtin.command:
        argv: "{{ ['wgmap', 'policy', 'apply', '--yes', '--json'] + agent_policy_options }}"
        stdin: "{{ agent_policy_text }}"
        stdin_add_newline: false
      loop: "{{ agent_policy_diffs.results }}"
      loop_control:
        label: "{{ item.item.tenant }}"
      vars:
        agent_wanted: "{{ item.item }}"
      delegate_to: "{{ agent_enroller }}"
      register: agent_policies_set
      changed_when: agent_policies_set.rc | default(1) in [0, 3]
      failed_when: agent_policies_set.rc is not defined
      when: agent_policy_differs and not ansible_check_mode

    - name: Name the servers that have not confirmed a policy
      ansible.builtin.debug:
        msg: >-
          WARNING: the policy of tenant {{ item.item.item.tenant }} is not yet confirmed by
          {{ (item.stdout | from_json).unconfirmed | join(', ') }}; see wgmap status
      loop: "{{ agent_policies_set.results }}"
      loop_control:
        label: "{{ item.item.item.tenant }}"
      when: item.rc | default(0) == 3
