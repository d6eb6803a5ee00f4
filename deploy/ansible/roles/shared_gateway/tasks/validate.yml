---
- name: Validate the shared gateway
  ansible.builtin.assert:
    that: shared_gateway_wrong | length == 0
    fail_msg: "{{ inventory_hostname }}: {{ shared_gateway_wrong | join('; ') }}"
    quiet: true
  vars:
    shared_gateway_wrong: >-
      {{ {'shared_gateway_address': shared_gateway_address, 'shared_gateway_key_file': shared_gateway_key_file}
         | wgmap.rollout.wrong_settings
         + (['it serves tenants, so take it out of map_servers and agents']
            if group_names | intersect(['map_servers', 'agents']) else [])
         + (['shared_gateway_seat: another machine of the pair has it too']
            if shared_gateway_seat | int in shared_gateway_other_machines
               | map('extract', hostvars, 'shared_gateway_seat') | map('default', 0) | map('int') else []) }}
