---
# Validates the inventory without touching a host. Each error names its variable.
- name: Validate the inventory
  hosts: all:!ungrouped  # Ansible takes a key in an inventory directory for a host, and would print it.
  gather_facts: false
  any_errors_fatal: true
  tags: [always]
  tasks:
    # One playbook may import several that begin with this one.
    - name: Validate the variables, once in a run
      ansible.builtin.include_tasks: tasks/validate.yml
      when:
        - common_metrics_sources is not defined
        - group_names | intersect(['map_servers', 'agents', 'shared_gateways']) != []
