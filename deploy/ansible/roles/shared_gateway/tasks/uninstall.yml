---
- name: Uninstall the gateway
  ansible.builtin.include_role:
    name: wgmap.rollout.common
    tasks_from: uninstall
  vars:
    common_package: wgmap-agent
    common_unit: wgmap-tenants
