---
# Prometheus on the hosts of the group monitoring: scrape targets, alerts, a dashboard.
- name: Bring up the monitoring
  hosts: all:!ungrouped
  become: true
  gather_facts: false
  tags: [monitoring]
  tasks:
    - name: Select the monitoring hosts
      ansible.builtin.meta: end_host
      when: "'monitoring' not in group_names"
      tags: [always]

    - name: Work on the monitoring hosts
      when: "'monitoring' in group_names"
      block:
        - name: Install and configure
          ansible.builtin.import_role:
            name: wgmap.rollout.monitoring
