---
- name: Validate the agent
  ansible.builtin.assert:
    that: agent_wrong | length == 0
    fail_msg: "{{ inventory_hostname }}: {{ agent_wrong | join('; ') }}"
    quiet: true
  vars:
    agent_wrong: >-
      {{ {'agent_prefixes': agent_prefixes, 'agent_overlay': agent_overlay,
          'agent_allowed_endpoints': agent_allowed_endpoints, 'agent_policy': agent_policy,
          'agent_batch': agent_batch, 'agent_local_networks': agent_local_networks | default([]),
          'agent_control_port': agent_control_port, 'agent_data_port': agent_data_port,
          'agent_group': agent_group, 'agent_group_prefixes': agent_group_prefixes,
          'agent_group_address': agent_group_address, 'agent_group_key_file': agent_group_key_file,
          'agent_group_port': agent_group_port, 'agent_group_interface': agent_group_interface,
          'agent_group_lans': agent_group_lans}
         | wgmap.rollout.wrong_settings }}

# With --limit, the play lacks some of the inventory's agents.
- name: Validate that the prefixes are unique in the virtual network
  ansible.builtin.assert:
    that: >-
      ansible_play_hosts | union(groups.agents | default([])) | map('extract', hostvars)
      | selectattr('agent_prefixes', 'defined') | selectattr('agent_prefixes', 'sequence')
      | selectattr('agent_prefixes', 'contains', item) | map(attribute='agent_tenant', default='default')
      | select('equalto', agent_tenant) | length == 1
    fail_msg: "agent_prefixes: {{ item }} is given to more hosts than {{ inventory_hostname }}"
    quiet: true
  loop: "{{ agent_prefixes }}"

- name: Validate that no map server gets a gateway key
  ansible.builtin.assert:
    that: not (agent_has_devices and agent_map_server_group in group_names)
    fail_msg: >-
      agent_group_key_file: {{ inventory_hostname }} is a map server, which must not have the key
      that opens the traffic of devices; choose other members
    quiet: true

- name: Validate that there is a map server
  ansible.builtin.assert:
    that: groups[agent_map_server_group] | default([]) | length > 0
    fail_msg: "agent_map_server_group: the inventory has no group {{ agent_map_server_group }}"
    quiet: true

- name: Validate that the host can offer its networks
  ansible.builtin.assert:
    that: agent_offered_routes | length <= 16
    fail_msg: >-
      agent_prefixes: {{ inventory_hostname }} can offer 16 networks, including those of its group;
      give wider ones
    quiet: true
