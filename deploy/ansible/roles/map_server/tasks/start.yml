---
- name: Check whether the server is a member
  ansible.builtin.import_tasks: member.yml

- name: Start a member
  when: map_server_membership.stat.exists and not ansible_check_mode
  block:
    # Ready means a quorum: servers that start together must not wait for each other here.
    - name: Start the server
      ansible.builtin.systemd_service:
        name: wgmap-server.service
        daemon_reload: true
        enabled: true
        state: started
        no_block: true

    - name: Check whether the service needs a restart
      ansible.builtin.include_role:
        name: wgmap.rollout.common
        tasks_from: outdated
      vars:
        common_service: wgmap-server
        common_config: "{{ map_server_config }}"

    # It may need the change in order to serve, as when all servers have new addresses.
    - name: Apply a change at once where the server is not serving
      when: common_outdated
      block:
        - name: Check whether the server is serving
          ansible.builtin.import_tasks: serving.yml

        - name: Restart a server that is not serving
          ansible.builtin.include_role:
            name: wgmap.rollout.common
            tasks_from: restart
          vars:
            common_service: wgmap-server
          when: map_server_status is failed

        - name: Record that the change is in use  # noqa: var-naming[no-role-prefix]
          ansible.builtin.set_fact:
            common_outdated: false
          when: map_server_status is failed

    - name: Wait until the cluster has a leader and every server has caught up
      ansible.builtin.import_tasks: healthy.yml
      vars:
        # An unreachable or empty server is not waited for. It fails only the tasks that depend on it.
        map_server_started: >-
          {{ ansible_play_hosts | map('extract', hostvars) | selectattr('map_server_membership.stat.exists')
             | map(attribute='inventory_hostname') }}
        map_server_away: "{{ groups[map_server_group] | difference(map_server_started) }}"
        map_server_unreachable: >-
          {{ map_server_away
             + map_server_away | map('extract', hostvars) | map(attribute='map_server_name', default='') }}
