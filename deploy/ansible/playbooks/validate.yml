---
# Validates the inventory without touching a host. Each error names its host and its variable.
- name: Validate the inventory
  hosts: all:!ungrouped  # Ansible takes a key in an inventory directory for a host, and would print it.
  gather_facts: false
  any_errors_fatal: true
  tags: [always]
  tasks:
    - name: Validate the variables, and set the common facts
      ansible.builtin.import_role:
        name: wgmap.rollout.common
        tasks_from: facts
      vars:
        common_validates: true
