---
# Adds and changes the groups that the hosts of this play name. It is a part of enrol.yml.
- name: List the groups
  ansible.builtin.command:
    argv: ["{{ common_bin }}/wgmap", --json, group, list]
  delegate_to: "{{ agent_enroller }}"
  run_once: true
  register: agent_groups
  changed_when: false
  check_mode: false

- name: Compare the groups with the inventory
  ansible.builtin.set_fact:
    agent_group_todo: "{{ agent_records | wgmap.rollout.group_changes(agent_groups.stdout) }}"
  run_once: true

- name: Fail if a group cannot be set up
  ansible.builtin.assert:
    that: agent_group_todo.refused | length == 0
    fail_msg: "{{ agent_group_todo.refused | join('; ') }}"
    quiet: true
  run_once: true

- name: Add or update the groups that differ from the inventory
  ansible.builtin.command:
    argv: "{{ agent_wgmap + ['group'] + item }}"
  loop: "{{ agent_group_todo.commands }}"
  delegate_to: "{{ agent_writer }}"
  become: "{{ not agent_signs }}"
  vars:
    agent_changed_tenant: "{{ item | wgmap.rollout.tenant_option }}"
  run_once: true
  changed_when: true
