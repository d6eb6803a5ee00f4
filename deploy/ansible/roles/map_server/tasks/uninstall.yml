---
- name: Remove the credentials for etcd
  ansible.builtin.file:
    path: "{{ map_server_etcd_dir }}"
    state: absent

- name: Uninstall the service
  ansible.builtin.include_role:
    name: wgmap.rollout.common
    tasks_from: uninstall
  vars:
    common_service: wgmap-server
    common_user: "{{ map_server_user }}"
    common_config: "{{ map_server_config }}"
    common_state_dir: "{{ map_server_state_dir }}"
    common_interfaces: ["{{ map_server_mesh_interface }}", "{{ map_server_control_interface }}"]
