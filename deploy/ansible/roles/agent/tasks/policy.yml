---
# Puts one entry of agent_todo.policies, agent_wanted, in force.
- name: Bring the policy of a tenant in line with its file
  vars:
    agent_policy_options: ["-", "--tenant={{ agent_wanted.tenant }}"]
    agent_policy_text: "{{ lookup('ansible.builtin.file', agent_wanted.file, rstrip=false) or ' ' }}"
    # With --check a new tenant has not been made, so there is nothing to compare with.
    agent_policy_changes: >-
      {{ agent_policy_diff.stdout_lines | default(['the tenant is new, and so are all rules']) }}
    agent_policy_differs: "{{ 'this policy is in force already' not in agent_policy_changes }}"
  run_once: true
  block:
    - name: Compare the file with the policy in force
      ansible.builtin.command:
        argv: "{{ ['wgmap', 'policy', 'diff'] + agent_policy_options }}"
        stdin: "{{ agent_policy_text }}"
        stdin_add_newline: false
      delegate_to: "{{ agent_enroller }}"
      register: agent_policy_diff
      changed_when: false
      check_mode: false
      when: not (ansible_check_mode and agent_wanted.is_new)

    - name: Show what the policy changes
      ansible.builtin.debug:
        msg: "{{ ['tenant ' ~ agent_wanted.tenant ~ ': ' ~ agent_wanted.file] + agent_policy_changes }}"
      changed_when: ansible_check_mode
      when: agent_policy_differs

    # The exit code 3 means that the policy is in the log, but a server has not confirmed it.
    - name: Apply the policy
      ansible.builtin.command:
        argv: "{{ ['wgmap', 'policy', 'apply', '--yes', '--json'] + agent_policy_options }}"
        stdin: "{{ agent_policy_text }}"
        stdin_add_newline: false
      delegate_to: "{{ agent_enroller }}"
      register: agent_policy_applied
      changed_when: true
      failed_when: agent_policy_applied.rc not in [0, 3]
      when: agent_policy_differs and not ansible_check_mode

    - name: Name the servers that have not confirmed the policy
      ansible.builtin.debug:
        msg: >-
          WARNING: the policy of tenant {{ agent_wanted.tenant }} is not yet confirmed by
          {{ (agent_policy_applied.stdout | from_json).unconfirmed | join(', ') }}; see wgmap status
      when: agent_policy_applied.rc | default(0) == 3
