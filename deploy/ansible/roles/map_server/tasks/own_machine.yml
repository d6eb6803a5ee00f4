---
- name: Inspect the machine  # noqa: var-naming[no-role-prefix]
  wgmap.rollout.machine:
  register: common_machine

# A mistyped address must not cost another server its configuration or its state.
- name: Refuse the machine of another server
  ansible.builtin.assert:
    that: map_server_name_in_use in ['', map_server_name | string]
    fail_msg: >-
      ansible_host: the machine of {{ inventory_hostname }} has the server
      {{ map_server_name_in_use }}, not {{ map_server_name }}. Correct the inventory,
      or uninstall that server first.
    quiet: true
  vars:
    map_server_name_in_use: "{{ common_machine.server.settings.server.name | default('') }}"

- name: Record whether the server is a member of a cluster
  ansible.builtin.set_fact:
    map_server_is_member: "{{ common_machine.server.is_member | default(false) }}"
