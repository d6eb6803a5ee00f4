---
# Configures the agents that are installed, lets the new ones join, and starts all of them.
- name: Set the common facts
  import_playbook: facts.yml

- name: Enrol the agents
  hosts: agents
  become: true
  gather_facts: false
  tags: [agents, enrol]
  tasks:
    - name: Set the agents' facts
      ansible.builtin.include_role:
        name: wgmap.rollout.agent
        apply: {tags: [agents, enrol]}
      tags: [agents, enrol]
      when: agent_record is not defined

    - name: Detect the host's capabilities
      ansible.builtin.include_role:
        name: wgmap.rollout.common
        tasks_from: machine
        apply: {tags: [agents, enrol]}
      tags: [agents, enrol]
      when: common_userspace is not defined

    - name: Check the policies
      ansible.builtin.include_role:
        name: wgmap.rollout.agent
        tasks_from: check_policies
        apply: {tags: [agents, enrol]}
      tags: [agents, enrol]

    - name: Set up the tenants
      ansible.builtin.include_role:
        name: wgmap.rollout.agent
        tasks_from: tenants
        apply: {tags: [agents, enrol]}
      tags: [agents, enrol]

    - name: Configure
      ansible.builtin.include_role:
        name: wgmap.rollout.agent
        tasks_from: configure
        apply: {tags: [agents, enrol]}
      tags: [agents, enrol]

    - name: Let new hosts join
      ansible.builtin.include_role:
        name: wgmap.rollout.agent
        tasks_from: enrol
        apply: {tags: [agents, enrol]}
      tags: [agents, enrol]

    - name: Set up the members of groups
      ansible.builtin.include_role:
        name: wgmap.rollout.agent
        tasks_from: member
        apply: {tags: [agents, enrol]}
      tags: [agents, enrol]

    - name: Start
      ansible.builtin.include_role:
        name: wgmap.rollout.agent
        tasks_from: start
        apply: {tags: [agents, enrol]}
      tags: [agents, enrol]
      when: not ansible_check_mode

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
        apply: {tags: [agents]}
      tags: [agents]
      when:
        - common_outdated | default(false)
        - not ansible_check_mode
