---
- name: Remove the credentials for etcd, and the deployment record
  ansible.builtin.file:
    path: "{{ item }}"
    state: absent
  loop: ["{{ map_server_etcd_dir }}", /etc/wgmap/deployed.json]

- name: Uninstall the server
  ansible.builtin.include_role:
    name: wgmap.rollout.common
    tasks_from: uninstall
  vars:
    common_package: wgmap-server
    common_unit: wgmap-server
