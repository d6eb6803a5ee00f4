---
# Moves the floating address to the other machine of the pair. If that one does not work, spare_last.yml
# has stopped the run already, or the operator has accepted the risk.
- name: Ask the other machine whether it can take over
  ansible.builtin.command:
    argv: [wgmap-agent, --json, tenants]
  delegate_to: "{{ shared_gateway_other_machines | first }}"
  register: shared_gateway_partner
  changed_when: false
  failed_when: false
  ignore_unreachable: true

- name: Fail over
  when: (shared_gateway_partner | wgmap.rollout.printed_status).problems | default(none) == []
  block:
    - name: Stop at an address that other software moves
      ansible.builtin.assert:
        that: "'tenants-keepalived.conf' in common_machine.files"
        fail_msg: >-
          {{ inventory_hostname }} is the active machine, and release {{ common_version }} would interrupt its tenants.
          Move {{ shared_gateway_address }} to {{ shared_gateway_other_machines | first }}, and run this again.
        quiet: true

    # This run may have skipped that machine, which an interrupted one has just upgraded.
    - name: Let the other machine finish starting its tenants
      wgmap.rollout.serving:
        ignored: "{{ shared_gateway_tenants | selectattr('problem') | map(attribute='name') | list }}"
        timeout_s: "{{ shared_gateway_ready_timeout_s }}"
      delegate_to: "{{ shared_gateway_other_machines | first }}"
      failed_when: false

    # keepalived returns as a backup, and does not preempt. A stopped one would stay so after an interrupted run.
    - name: Give up the address
      wgmap.rollout.unit:
        name: wgmap-tenants-vrrp
        state: restarted

    - name: Wait until the other machine has the address
      ansible.builtin.command:
        argv: [wgmap-agent, --json, tenants]
      delegate_to: "{{ shared_gateway_other_machines | first }}"
      register: shared_gateway_partner
      changed_when: false
      until: (shared_gateway_partner | wgmap.rollout.printed_status).has_address | default(false)
      retries: "{{ shared_gateway_ready_timeout_s }}"
      delay: 1
