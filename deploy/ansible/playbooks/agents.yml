---
# Deploys only the agents. The map servers must be running.
- name: Validate the inventory
  import_playbook: validate.yml

- name: Install and enrol the agents
  hosts: all:!ungrouped
  become: true
  gather_facts: false
  tags: [agents]
  tasks:
    - name: Select the agents
      ansible.builtin.meta: end_host
      when: "'agents' not in group_names"
      tags: [always]

    - name: Work on the agents
      when: "'agents' in group_names"
      block:
        - name: Install
          ansible.builtin.import_role:
            name: wgmap.rollout.agent

        - name: Enrol, configure and start
          ansible.builtin.import_role:
            name: wgmap.rollout.agent
            tasks_from: deploy

        - name: Apply the changes in batches
          ansible.builtin.include_role:
            name: wgmap.rollout.agent
            tasks_from: apply
          loop: ["{{ inventory_hostname | wgmap.rollout.batch_number(ansible_play_hosts, agent_batch | default('20%')) }}"]
          loop_control:
            loop_var: agent_batch_number
          when: agent_unit.is_outdated | default(false) is true

        - name: Set up or remove the gateway and VRRP
          ansible.builtin.include_role:
            name: wgmap.rollout.agent
            tasks_from: member
          when:
            - agent_unit.is_running is defined
            - agent_record.group.name != '' or common_machine.files | intersect(['gateway.key', 'keepalived.conf']) != []
