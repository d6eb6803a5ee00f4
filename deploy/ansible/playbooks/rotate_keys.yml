---
# Rotates the agents' data keys in batches. Established flows continue.
- name: Set the common facts
  import_playbook: facts.yml

- name: Rotate the data keys
  hosts: agents
  become: true
  gather_facts: false
  serial: "{{ agent_batch | default('20%') }}"
  max_fail_percentage: 0
  tasks:
    - name: Rotate the data key
      ansible.builtin.command:
        argv: [wgmap-agent, rotate-key]
      changed_when: true
