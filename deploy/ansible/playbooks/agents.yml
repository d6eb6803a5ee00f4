---
# Deploys only the agents. The map servers must be running.
- name: Validate the inventory
  import_playbook: validate.yml

- name: Install the agents
  hosts: agents
  become: true
  gather_facts: false
  tags: [agents]
  roles:
    - role: wgmap.rollout.common
    - role: wgmap.rollout.agent

- name: Enrol the agents
  import_playbook: enrol.yml
  tags: [agents]
