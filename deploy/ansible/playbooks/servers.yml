---
# Deploys only the map servers.
- name: Validate the inventory
  import_playbook: validate.yml

- name: Install the map servers
  hosts: map_servers
  become: true
  gather_facts: false
  tags: [servers]
  roles:
    - role: wgmap.rollout.common
    - role: wgmap.rollout.map_server

- name: Start the members of the cluster
  hosts: map_servers
  become: true
  gather_facts: false
  tags: [servers]
  tasks:
    - name: Found a cluster if there is none
      ansible.builtin.include_role:
        name: wgmap.rollout.map_server
        tasks_from: found
        apply: {tags: [servers]}
      tags: [servers]

    - name: Start and wait for the cluster
      ansible.builtin.include_role:
        name: wgmap.rollout.map_server
        tasks_from: start
        apply: {tags: [servers]}
      tags: [servers]

- name: Let the empty map servers join, one at a time
  hosts: map_servers
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  tags: [servers]
  tasks:
    - name: Join the cluster
      ansible.builtin.include_role:
        name: wgmap.rollout.map_server
        tasks_from: join
        apply: {tags: [servers]}
      tags: [servers]

- name: Apply changes to one map server at a time
  hosts: map_servers
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  tags: [servers]
  tasks:
    - name: Apply the changes
      ansible.builtin.include_role:
        name: wgmap.rollout.map_server
        tasks_from: apply
        apply: {tags: [servers]}
      tags: [servers]
      when:
        - common_outdated | default(false)
        - not ansible_check_mode
