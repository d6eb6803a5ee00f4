---
# Adds a server. Put it into the inventory's group map_servers, then pass -e server=NAME.
- name: Validate the server's name
  hosts: localhost
  connection: local
  gather_facts: false
  tasks:
    - name: Validate that the server is in the inventory
      ansible.builtin.assert:
        that: server | default('') in groups.map_servers | default([])
        fail_msg: >-
          server: say -e server=NAME, one of {{ groups.map_servers | default([]) | join(', ') }}
        quiet: true

- name: Validate the inventory
  import_playbook: validate.yml

- name: Add the map server
  hosts: "{{ server | default('unnamed') }}"
  become: true
  gather_facts: false
  any_errors_fatal: true
  max_fail_percentage: 0
  roles:
    - role: wgmap.rollout.map_server
  tasks:
    - name: Start it if an interrupted run has let it join
      ansible.builtin.include_role:
        name: wgmap.rollout.map_server
        tasks_from: start
      when: map_server_is_member and not ansible_check_mode

    - name: Join the cluster
      ansible.builtin.include_role:
        name: wgmap.rollout.map_server
        tasks_from: join
      when: not map_server_is_member and not ansible_check_mode

- name: Tell the servers' clients
  import_playbook: clients.yml
