---
# Deploys only the map servers.
- name: Validate the inventory
  import_playbook: validate.yml

- name: Install the map servers, and start the members of the cluster
  hosts: all:!ungrouped
  become: true
  gather_facts: false
  tags: [servers]
  tasks:
    - name: Select the map servers
      ansible.builtin.meta: end_host
      when: "'map_servers' not in group_names"
      tags: [always]

    - name: Work on the map servers
      when: "'map_servers' in group_names"
      block:
        - name: Install and configure
          ansible.builtin.import_role:
            name: wgmap.rollout.map_server

        - name: Found a cluster if there is none
          ansible.builtin.include_role:
            name: wgmap.rollout.map_server
            tasks_from: found
          when: ansible_play_hosts | map('extract', hostvars) | selectattr('map_server_is_member') | list == []

        - name: Start and wait for the cluster
          ansible.builtin.include_role:
            name: wgmap.rollout.map_server
            tasks_from: start
          when: map_server_is_member and not ansible_check_mode

- name: Let the empty map servers join, one at a time
  hosts: map_servers
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  max_fail_percentage: 0
  tags: [servers]
  tasks:
    - name: Join the cluster
      ansible.builtin.include_role:
        name: wgmap.rollout.map_server
        tasks_from: join
      when: not map_server_is_member and not ansible_check_mode

- name: Apply changes to one map server at a time
  hosts: map_servers
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  max_fail_percentage: 0
  tags: [servers]
  tasks:
    - name: Apply the changes
      ansible.builtin.include_role:
        name: wgmap.rollout.map_server
        tasks_from: apply
      when: map_server_unit.is_outdated | default(false) and map_server_restarted | default({}) is not changed

- name: Collect the API's certificates
  hosts: map_servers
  gather_facts: false
  tags: [servers]
  tasks:
    - name: Write api.crt
      ansible.builtin.import_role:
        name: wgmap.rollout.map_server
        tasks_from: publish
