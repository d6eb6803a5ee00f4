---
- name: Uninstall the server
  ansible.builtin.include_role:
    name: wgmap.rollout.common
    tasks_from: uninstall
  vars:
    common_package: wgmap-server
    common_unit: wgmap-server
    common_files: [etcd, server.toml.deployed]
