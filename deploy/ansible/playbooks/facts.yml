---
# Sets the facts that the roles share, for playbooks that install nothing.
- name: Set the common facts
  hosts: all:!ungrouped  # Ansible takes a key in an inventory directory for a host, and would print it.
  gather_facts: false
  tags: [always]
  tasks:
    - name: Set the common facts on this host
      ansible.builtin.import_role:
        name: wgmap.rollout.common
        tasks_from: facts
