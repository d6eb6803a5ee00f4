---
- name: Check whether the server is a member of a cluster
  ansible.builtin.stat:
    path: "{{ map_server_state_dir }}/membership.json"
    get_checksum: false
  register: map_server_membership
