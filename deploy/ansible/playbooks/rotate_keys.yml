---
# Rotates the agents' data keys in batches. Established flows continue.
- name: Set the common facts
  import_playbook: facts.yml

- name: Rotate the data keys
  hosts: all:!ungrouped
  become: true
  gather_facts: false
  tasks:
    - name: Select the agents
      ansible.builtin.meta: end_host
      when: "'agents' not in group_names"
      tags: [always]

    - name: Work on the agents
      when: "'agents' in group_names"
      block:
        - name: Rotate in batches
          ansible.builtin.include_role:
            name: wgmap.rollout.agent
            tasks_from: rotate_key
          loop: ["{{ inventory_hostname | wgmap.rollout.batch_number(ansible_play_hosts, agent_batch | default('20%')) }}"]
          loop_control:
            loop_var: agent_batch_number
