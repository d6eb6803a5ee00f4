---
- name: List the members
  ansible.builtin.command:
    argv: ["{{ common_bin }}/wgmap", --json, server, list]
  register: map_server_list
  changed_when: false
  check_mode: false

- name: Remove the server from the cluster
  ansible.builtin.command:
    argv: ["{{ common_bin }}/wgmap", server, remove, "{{ map_server_old }}"]
  changed_when: true
  when: >-
    (map_server_list.stdout | from_json).servers
    | selectattr('name', 'equalto', map_server_old) | length > 0

- name: Wait until the cluster is healthy
  ansible.builtin.import_tasks: healthy.yml
