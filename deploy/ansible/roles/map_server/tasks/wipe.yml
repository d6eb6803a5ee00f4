---
- name: Stop the server and its interfaces, which peers would keep trusting
  ansible.builtin.include_role:
    name: wgmap.rollout.common
    tasks_from: stop
  vars:
    common_service: wgmap-server
    common_interfaces: ["{{ map_server_mesh_interface }}", "{{ map_server_control_interface }}"]

- name: Delete the server's state and keys
  ansible.builtin.file:
    path: "{{ item }}"
    state: absent
  loop:
    - "{{ map_server_state_dir }}"
    - "{{ map_server_config }}"
