---
- name: Read the list of map servers
  ansible.builtin.include_tasks: servers.yml
  when: agent_answers is not defined

# With --check on empty machines no server answers, and the tasks that need it are skipped.
- name: Choose the server that enrols
  ansible.builtin.set_fact:
    agent_enroller: "{{ agent_answers | map(attribute='item') | first | default(inventory_hostname) }}"

# Devices are peers too, but no inventory has them.
- name: List the enrolled hosts
  ansible.builtin.command:
    argv: ["{{ common_bin }}/wgmap", --json, peer, list, --kind=host]
  delegate_to: "{{ agent_enroller }}"
  run_once: true
  register: agent_peers
  changed_when: false
  check_mode: false
  when: agent_answers | length > 0

- name: List the instances
  ansible.builtin.command:
    argv: ["{{ common_bin }}/wgmap", --json, instance, list]
  delegate_to: "{{ agent_enroller }}"
  run_once: true
  register: agent_instances
  changed_when: false
  check_mode: false
  when: agent_answers | length > 0

- name: Compare the peers with the inventory
  ansible.builtin.set_fact:
    agent_todo: >-
      {{ agent_records | wgmap.rollout.enrolment(agent_peers.stdout | default('[]', true),
                                                 agent_instances.stdout | default('[]', true)) }}
  run_once: true

- name: Fail if a host cannot be enrolled
  ansible.builtin.assert:
    that: agent_todo.refused | length == 0
    fail_msg: "{{ agent_todo.refused | join('; ') }}"
    quiet: true
  run_once: true

- name: Make the missing instances
  ansible.builtin.command:
    argv: "{{ [common_bin ~ '/wgmap', 'instance'] + item }}"
  loop: "{{ agent_todo.instances }}"
  delegate_to: "{{ agent_enroller }}"
  run_once: true
  changed_when: true

- name: Set up the groups
  ansible.builtin.include_tasks: groups.yml
  when: agent_answers | length > 0 and agent_todo.has_groups

# This comes before the invitations, because a new peer may need a prefix that another gives up.
- name: Update the peers that differ from the inventory
  ansible.builtin.command:
    argv: "{{ [common_bin ~ '/wgmap', 'peer', 'set', item.name] + item.arguments }}"
  loop: "{{ agent_todo.changed }}"
  loop_control:
    label: "{{ item.name }}"
  delegate_to: "{{ agent_enroller }}"
  run_once: true
  changed_when: true

# This comes after the tags, so that no rule meets a peer with its old ones, and before the
# invitations, so that a new host is never reachable without the rules.
- name: Put the policies in force
  ansible.builtin.include_tasks: policy.yml
  loop: "{{ agent_todo.policies }}"
  loop_control:
    loop_var: agent_wanted
    label: "{{ agent_wanted.instance }}"
  when: agent_answers | length > 0

# Each host has its own invitation, so it can only get the name and prefixes of the inventory.
- name: Let a new or reinstalled host join
  vars:
    agent_path: "{{ agent_instance }}/{{ agent_name }}"
  when: agent_path in agent_todo.invitations and not ansible_check_mode
  block:
    - name: Create an invitation
      ansible.builtin.command:
        argv: "{{ [common_bin ~ '/wgmap', 'invite', agent_name] + agent_todo.invitations[agent_path] }}"
      delegate_to: "{{ agent_enroller }}"
      throttle: 8  # sshd allows 10 sessions on a connection
      register: agent_invitation
      changed_when: true
      no_log: true

    - name: Join with the invitation
      ansible.builtin.command:
        argv: ["{{ common_bin }}/wgmap-agent", join, --json, --config, "{{ agent_config }}"]
        stdin: "{{ agent_invitation.stdout }}"
      register: agent_joined
      changed_when: true
      failed_when: agent_joined.rc != 0 or (agent_joined.stdout | from_json).name != agent_name
      no_log: true
  rescue:
    # no_log hides the whole result. Standard error never contains the invitation.
    - name: Report why the host did not join
      ansible.builtin.fail:
        msg: >-
          {{ inventory_hostname }} did not join as {{ agent_name }}:
          {{ agent_result.stderr | default('') or agent_result.msg | default('')
             or 'it has joined under another name; restore agent_name, or run wgmap-agent join --new' }}
      vars:
        agent_result: "{{ agent_joined | default(agent_invitation) }}"

- name: Set the allowed endpoints of a host that has just joined
  ansible.builtin.command:
    argv: >-
      {{ [common_bin ~ '/wgmap', 'peer', 'set', agent_name, '--instance=' ~ agent_instance]
         + agent_allowed_endpoints | map('regex_replace', '^', '--allowed-endpoint=') | list }}
  delegate_to: "{{ agent_enroller }}"
  throttle: 8
  changed_when: true
  when: agent_joined is changed and agent_allowed_endpoints | length > 0
