---
- name: Ask the supervisor for its status
  ansible.builtin.command:
    argv: [wgmap-agent, --json, tenants]
  register: shared_gateway_status
  changed_when: false
  failed_when: false
  check_mode: false
