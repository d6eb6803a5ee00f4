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
    shared_gateway_works: "{{ shared_gateway_is_well }}"
    # A machine with another release may be cured by its upgrade, which comes before its partner's.
    shared_gateway_is_lost: >-
      {{ not shared_gateway_is_well
         and not (common_needs_package and 'wgmap-agent' in common_machine.packages and shared_gateway_is_enabled) }}
  vars:
    shared_gateway_is_well: >-
      {{ (shared_gateway_status | wgmap.rollout.printed_status).problems | default(none) == [] }}
