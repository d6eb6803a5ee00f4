---
- name: Remove the credentials for etcd
  ansible.builtin.file:
    path: "{{ map_server_etcd_dir }}"
    state: absent

- name: Uninstall the server
  ansible.builtin.include_role:
    name: wgmap.rollout.common
    tasks_from: uninstall
  vars:
    common_package: wgmap-server
    common_unit: wgmap-server
