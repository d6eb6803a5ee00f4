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

- name: Install the new map server
  hosts: "{{ server | default('unnamed') }}"
  become: true
  gather_facts: false
  any_errors_fatal: true
  roles:
    - role: wgmap.rollout.common
    - role: wgmap.rollout.map_server
  tasks:
    - name: Start the new server, which waits to be added
      ansible.builtin.systemd_service:
        name: wgmap-server.service
        daemon_reload: true
        enabled: true
        state: started
        no_block: true
      when: not ansible_check_mode

- name: Add the new server
  hosts: map_servers:!{{ server | default('unnamed') }}
  become: true
  gather_facts: false
  tasks:
    - name: Add the server to the cluster
      ansible.builtin.include_role:
        name: wgmap.rollout.map_server
        tasks_from: add
      vars:
        map_server_new: "{{ server }}"
      run_once: true
      when: not ansible_check_mode
