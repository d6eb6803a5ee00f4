---
- name: Ask the supervisor for its problems
  ansible.builtin.command:
    argv: [wgmap-agent, --json, tenants]
  register: shared_gateway_status
  changed_when: false
  failed_when: false
  check_mode: false

- name: Record whether the machine works before its upgrade
  ansible.builtin.set_fact:
    shared_gateway_is_running: "{{ shared_gateway_status.rc == 0 }}"
    shared_gateway_works: >-
      {{ shared_gateway_status.rc == 0 and (shared_gateway_status.stdout | from_json).problems == [] }}
    shared_gateway_fails_with_release: >-
      {{ (not common_needs_package or 'wgmap-agent' not in common_machine.packages)
         and (shared_gateway_status.rc != 0 or (shared_gateway_status.stdout | from_json).problems != []) }}
