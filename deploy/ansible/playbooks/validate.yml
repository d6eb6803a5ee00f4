---
# Validates the inventory without touching a host. Each error names its variable.
- name: Validate the inventory
  hosts: map_servers:agents
  gather_facts: false
  any_errors_fatal: true
  tags: [always]
  tasks:
    - name: Validate the common variables
      ansible.builtin.include_role:
        name: wgmap.rollout.common
        tasks_from: validate
        apply: {tags: [always]}

    - name: Validate the map servers
      ansible.builtin.include_role:
        name: wgmap.rollout.map_server
        tasks_from: validate
        apply: {tags: [always]}
        public: true
      when: inventory_hostname in groups.map_servers | default([])

    - name: Validate the agents
      ansible.builtin.include_role:
        name: wgmap.rollout.agent
        tasks_from: validate
        apply: {tags: [always]}
        public: true
      when: inventory_hostname in groups.agents | default([])

    - name: Validate that a server and an agent on one host have ports and interfaces of their own
      ansible.builtin.assert:
        that: validate_wrong | length == 0
        fail_msg: "{{ inventory_hostname }}: {{ validate_wrong | join('; ') }}"
        quiet: true
      vars:
        # The endpoints of etcd tell whether there is a mesh.
        validate_names: >-
          {{ query('ansible.builtin.varnames', '^(map_server|agent)_.*_(port|interface)$')
             + ['map_server_etcd_endpoints'] }}
        validate_wrong: >-
          {{ dict(validate_names | zip(query('ansible.builtin.vars', *validate_names)))
             | wgmap.rollout.wrong_settings }}
      when:
        - inventory_hostname in groups.map_servers | default([])
        - inventory_hostname in groups.agents | default([])
