---
# Replaces a server whose disk or machine was lost, under the same name: -e server=NAME.
# The others need only a quorum; on etcd, one of them is enough.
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

# The cluster refuses a removal that would cost it the quorum, so the state is deleted only then.
- name: Remove the lost server
  hosts: "{{ server | default('unnamed') }}"
  become: true
  gather_facts: false
  any_errors_fatal: true
  max_fail_percentage: 0
  tasks:
    - name: Check the machine
      ansible.builtin.include_role:
        name: wgmap.rollout.map_server
        tasks_from: own_machine

    - name: Check the key for the backups
      ansible.builtin.include_role:
        name: wgmap.rollout.map_server
        tasks_from: backup_key

    - name: Remove the server from the cluster
      ansible.builtin.include_role:
        name: wgmap.rollout.map_server
        tasks_from: remove
      when: not ansible_check_mode

    - name: Uninstall the server with its state and keys
      ansible.builtin.include_role:
        name: wgmap.rollout.map_server
        tasks_from: uninstall
      when: common_machine.server.settings | length > 0 or map_server_is_member

- name: Add the server again
  import_playbook: add_server.yml
