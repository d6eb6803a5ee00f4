---
- name: Ask the supervisor for its problems
  ansible.builtin.import_tasks: status.yml

# A machine of release 0.3 refuses the whole list if it has such a slot.
- name: Refuse a release that lacks the slots in use
  ansible.builtin.assert:
    that: not shared_gateway_wants_0_3 or shared_gateway_tenants | selectattr('slot', 'gt', 999) | list == []
    fail_msg: "common_version: {{ inventory_hostname }} serves a slot above 999, so it cannot return to {{ common_version }}"
    quiet: true

- name: Record whether the machine works before its upgrade
  ansible.builtin.set_fact:
    shared_gateway_is_running: "{{ shared_gateway_status.rc == 0 }}"
    shared_gateway_works: "{{ shared_gateway_is_well }}"
    # A machine with another release may be cured by its upgrade, which comes before its partner's.
    shared_gateway_is_lost: >-
      {{ not shared_gateway_is_well
         and not (common_needs_package and 'wgmap-agent' in common_machine.packages and shared_gateway_is_enabled) }}
    shared_gateway_was_active: "{{ shared_gateway_is_active }}"
    shared_gateway_unserved: "{{ shared_gateway_tenants | selectattr('problem') | map(attribute='name') | list }}"
    shared_gateway_had_tenants: "{{ shared_gateway_tenants != [] }}"
