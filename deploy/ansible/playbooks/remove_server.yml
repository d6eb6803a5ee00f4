---
# Removes a server and uninstalls it: -e server=NAME. Remove it from the inventory afterwards.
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

- name: Remove the server
  hosts: "{{ server | default('unnamed') }}"
  become: true
  gather_facts: false
  any_errors_fatal: true
  max_fail_percentage: 0
  tasks:
    - name: Remove the server from the cluster
      ansible.builtin.include_role:
        name: wgmap.rollout.map_server
        tasks_from: remove
      when: not ansible_check_mode

    - name: Leave the server out from here on
      ansible.builtin.set_fact:
        map_server_is_removed: true

- name: Uninstall the server
  hosts: all:!ungrouped
  become: true
  gather_facts: false
  ignore_unreachable: true  # A lost machine is the usual reason for a removal.
  tasks:
    - name: Select the removed server
      ansible.builtin.meta: end_host
      when: inventory_hostname not in [server | default('')]
      tags: [always]

    - name: Work on the removed server
      when: inventory_hostname in [server | default('')]
      block:
        - name: Check the machine
          ansible.builtin.include_role:
            name: wgmap.rollout.map_server
            tasks_from: own_machine

        - name: Uninstall the server with its state
          ansible.builtin.include_role:
            name: wgmap.rollout.map_server
            tasks_from: uninstall
          # A machine that only now becomes reachable was not checked.
          when: common_machine is reachable

        - name: Report a machine that was not reached
          ansible.builtin.debug:
            msg: "{{ inventory_hostname }} has left the cluster, but was not reached: its package and keys are still there"
          when: common_machine is unreachable

- name: Tell the servers' clients
  import_playbook: clients.yml
