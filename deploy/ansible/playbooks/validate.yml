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
      when: inventory_hostname in groups.map_servers | default([])

    - name: Validate the agents
      ansible.builtin.include_role:
        name: wgmap.rollout.agent
        tasks_from: validate
        apply: {tags: [always]}
      when: inventory_hostname in groups.agents | default([])

    - name: Validate that no host is both a server and an agent
      ansible.builtin.assert:
        that: not (inventory_hostname in groups.map_servers | default([])
                   and inventory_hostname in groups.agents | default([]))
        fail_msg: "{{ inventory_hostname }} is in map_servers and in agents: take two hosts"
        quiet: true
