---
# Deploys only the agents. The map servers must be running.
- name: Validate the inventory
  import_playbook: validate.yml

- name: Install and enrol the agents
  hosts: agents
  become: true
  gather_facts: false
  tags: [agents]
  roles:
    - role: wgmap.rollout.agent
  tasks:
    - name: Enrol, configure and start
      ansible.builtin.import_role:
        name: wgmap.rollout.agent
        tasks_from: deploy

- name: Apply changes to the agents in batches
  hosts: agents
  become: true
  gather_facts: false
  serial: "{{ agent_batch | default('20%') }}"
  tags: [agents]
  tasks:
    - name: Apply the changes
      ansible.builtin.include_role:
        name: wgmap.rollout.agent
        tasks_from: apply
      when: agent_unit.is_outdated | default(false)

- name: Set up the members of groups
  hosts: agents
  become: true
  gather_facts: false
  tags: [agents]
  tasks:
    - name: Set up or remove the gateway and VRRP
      ansible.builtin.include_role:
        name: wgmap.rollout.agent
        tasks_from: member
      when:
        - agent_unit.is_running is defined
        - agent_record.group.name != '' or common_machine.files | intersect(['gateway.key', 'keepalived.conf']) != []
