---
# This waits for no tenant, because any tenant could then block a deployment.
- name: Wait until the supervisor has no problem
  ansible.builtin.command:
    argv: [wgmap-agent, --json, tenants]
  register: shared_gateway_status
  changed_when: false
  until:
    - shared_gateway_status.rc == 0
    - (shared_gateway_status.stdout | from_json).problems == []
  retries: 90
  delay: 2
