---
# A server that is not serving need not wait for a healthy cluster, because it is the fault.
# The check retries: during an election no server serves, and all would restart at once.
- name: Check whether the server is serving
  ansible.builtin.command:
    argv: [wgmap, --json, status]
  register: map_server_status
  changed_when: false
  check_mode: false
  until: map_server_status.stdout | default('') | wgmap.rollout.trouble(only=map_server_name) | length == 0
  retries: 15
  delay: 1
  ignore_errors: true
