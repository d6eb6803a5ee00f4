---
# If a restart fails, only the other machine of the pair can take the address. A machine outside of
# --limit is not judged, which lets the operator accept the risk.
- name: Refuse to restart the last working machine of a pair
  ansible.builtin.assert:
    that: shared_gateway_lost | length == 0
    fail_msg: >-
      {{ inventory_hostname }} was not restarted, because {{ shared_gateway_lost | join(', ') }} could not take
      over. Repair that machine and run this again, or accept the risk with --limit {{ inventory_hostname }}
    quiet: true
  vars:
    shared_gateway_partners: "{{ shared_gateway_other_machines | intersect(ansible_play_hosts_all) }}"
    shared_gateway_lost: >-
      {{ shared_gateway_partners | difference(ansible_play_hosts)
         or shared_gateway_partners | map('extract', hostvars) | selectattr('shared_gateway_is_lost', 'defined')
            | selectattr('shared_gateway_is_lost') | map(attribute='inventory_hostname') | list }}
