---
# Compares the cluster with the inventory, and stops before a change if they cannot be made to agree.
# The module leaves standard input open if it has no text, so an empty file is sent as a space.
- name: Check the policy files and run their tests
  ansible.builtin.command:
    argv: [wgmap, policy, check, "-"]
    stdin: "{{ lookup('ansible.builtin.file', item, rstrip=false) or ' ' }}"
    stdin_add_newline: false
  loop: "{{ agent_records | map(attribute='policy') | select | unique(case_sensitive=true) if agent_answers else [] }}"
  delegate_to: "{{ agent_enroller }}"
  run_once: true
  changed_when: false
  check_mode: false

- name: Read what earlier deployments have set
  ansible.builtin.import_tasks: recall.yml

# The next task also needs the tenants of invited hosts that have failed in this run, or are not in it.
- name: Read the inventory's tenants, with their hosts and groups
  wgmap.rollout.tenants:
    names: "{{ agent_records | map(attribute='tenant') | list + agent_deployed | wgmap.rollout.unjoined_tenants }}"
    lists: "{{ ['hosts'] + (['groups'] if agent_records | selectattr('group.name') else []) }}"
    control_keys: "{{ agent_records | map(attribute='control_key') | select | list }}"
  delegate_to: "{{ agent_enroller }}"
  run_once: true
  register: agent_listed
  when: agent_answers | length > 0

# A host may have used its invitation after the last deployment, and may fail in this one.
- name: Record which hosts have joined
  ansible.builtin.import_tasks: record.yml
  vars:
    agent_recorded: "{{ agent_peers | from_json | wgmap.rollout.joined_peers(agent_deployed) }}"

- name: Read the policies in force
  ansible.builtin.command:
    argv: [wgmap, policy, show, "--tenant={{ item }}"]
  loop: >-
    {{ agent_records | selectattr('policy') | map(attribute='tenant')
       | intersect(agent_tenants | from_json | map(attribute='name')) }}
  delegate_to: "{{ agent_enroller }}"
  run_once: true
  register: agent_in_force
  changed_when: false
  failed_when: agent_in_force.rc != 0 and 'has no policy' not in agent_in_force.stderr
  check_mode: false

- name: Compare the cluster with the inventory
  ansible.builtin.set_fact:
    agent_kept: "{{ agent_merged | dict2items | selectattr('key', 'in', ['conflicts', 'kept', 'suspended']) | items2dict }}"
    agent_todo: "{{ agent_enrolment }}"
    agent_group_todo: >-
      {{ agent_merged.members | rejectattr('path', 'in', agent_enrolment.stopped) | list
         | wgmap.rollout.group_changes(agent_groups) }}
  vars:
    agent_stopped_members: "{{ (agent_merged.members | wgmap.rollout.group_changes(agent_groups)).stopped }}"
    agent_enrolment: >-
      {{ agent_merged.agents | rejectattr('path', 'in', agent_stopped_members) | list
         | wgmap.rollout.enrolment(agent_peers, agent_tenants) }}
  run_once: true

- name: Fail if the inventory contradicts itself
  ansible.builtin.assert:
    that: agent_todo.refused + agent_group_todo.refused == []
    fail_msg: "{{ (agent_todo.refused + agent_group_todo.refused) | join('; ') }}"
    quiet: true
  run_once: true

- name: Stop a host that cannot be enrolled, or where the inventory would undo a command
  ansible.builtin.fail:
    msg: "{{ agent_stops[agent_path] }}"
  vars:
    agent_stops: "{{ agent_kept.conflicts | combine(agent_todo.stopped, agent_group_todo.stopped) }}"
  when: agent_path in agent_stops

- name: Report the values that commands have set, and that stay
  ansible.builtin.debug:
    msg: "{{ agent_kept.kept.values() | flatten | unique }}"
  run_once: true
  when: agent_kept.kept | length > 0

- name: Check the control host of the signed tenants
  ansible.builtin.import_tasks: signer.yml
  vars:
    agent_checked_dirs: "{{ agent_todo.trust_dirs.values() | list }}"
