---
- name: Validate the common variables
  ansible.builtin.include_role:
    name: wgmap.rollout.common
    tasks_from: validate

- name: Validate the map servers
  ansible.builtin.include_role:
    name: wgmap.rollout.map_server
    tasks_from: validate
    public: true
  when: "'map_servers' in group_names"

- name: Validate the agents
  ansible.builtin.include_role:
    name: wgmap.rollout.agent
    tasks_from: validate
    public: true
  when: "'agents' in group_names"

- name: Validate the shared gateways
  ansible.builtin.include_role:
    name: wgmap.rollout.shared_gateway
    tasks_from: validate
  when: "'shared_gateways' in group_names"

- name: Validate that a server and an agent on one host have ports of their own
  ansible.builtin.assert:
    that: validate_wrong | length == 0
    fail_msg: "{{ inventory_hostname }}: {{ validate_wrong | join('; ') }}"
    quiet: true
  vars:
    # The endpoints of etcd tell whether there is a mesh.
    validate_names: >-
      {{ ['map_server_mesh_port', 'map_server_control_port', 'map_server_etcd_endpoints',
          'agent_control_port', 'agent_data_port', 'agent_group_port'] }}
    validate_wrong: >-
      {{ dict(validate_names | zip(query('ansible.builtin.vars', *validate_names)))
         | wgmap.rollout.wrong_settings }}
  when: "'map_servers' in group_names and 'agents' in group_names"
