---
# Deploys only the shared gateways. The map servers must be running.
- name: Validate the inventory
  import_playbook: validate.yml

- name: Install and run the shared gateways
  hosts: all:!ungrouped
  become: true
  gather_facts: false
  tags: [shared_gateways]
  tasks:
    - name: Select the shared gateways
      ansible.builtin.meta: end_host
      when: "'shared_gateways' not in group_names"
      tags: [always]

    - name: Work on the shared gateways
      when: "'shared_gateways' in group_names"
      block:
        - name: Install and configure
          ansible.builtin.import_role:
            name: wgmap.rollout.shared_gateway

        - name: Serve the tenants, one machine at a time
          ansible.builtin.include_role:
            name: wgmap.rollout.shared_gateway
            tasks_from: run
          loop: ["{{ inventory_hostname | wgmap.rollout.batch_number(ansible_play_hosts, 1) }}"]
          loop_control:
            loop_var: shared_gateway_batch_number
          when: not ansible_check_mode
