---
# Readiness needs a quorum: servers that start together must not wait for each other here.
- name: Start the server
  wgmap.rollout.unit:
    name: wgmap-server
    files: [/etc/wgmap/server.toml]
    state: started
  register: map_server_unit

# It may need the change in order to serve, as when all servers have new addresses.
- name: Apply a change at once where the server is not serving
  when: map_server_unit.is_outdated
  block:
    - name: Check whether the server is serving
      ansible.builtin.import_tasks: serving.yml

    - name: Restart a server that is not serving
      wgmap.rollout.unit:
        name: wgmap-server
        state: restarted
      register: map_server_restarted
      when: map_server_status is failed

- name: Wait until the cluster has a leader and every server has caught up
  ansible.builtin.import_tasks: healthy.yml
  vars:
    # An unreachable or empty server is not waited for. It fails only the tasks that depend on it.
    map_server_started: >-
      {{ ansible_play_hosts | map('extract', hostvars) | selectattr('map_server_is_member')
         | map(attribute='inventory_hostname') }}
    map_server_away: "{{ groups[map_server_group] | difference(map_server_started) }}"
    map_server_unreachable: >-
      {{ map_server_away
         + map_server_away | map('extract', hostvars) | map(attribute='map_server_name', default='') }}
