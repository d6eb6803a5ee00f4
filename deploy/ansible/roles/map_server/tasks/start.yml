---
- name: Check whether the server was a member before
  ansible.builtin.stat:
    path: "{{ map_server_state_dir }}/cluster_id"
    get_checksum: false
  register: map_server_founded

- name: Refuse to bootstrap a second cluster
  ansible.builtin.assert:
    that: >-
      map_server_founded.stat.exists
      or ansible_play_hosts | map('extract', hostvars) | map(attribute='map_server_founded')
         | selectattr('stat.exists') | length == 0
    fail_msg: >-
      {{ inventory_hostname }} is not a member of the cluster that the others are members of:
      run wgmap.rollout.add_server -e server={{ inventory_hostname }}
    quiet: true

# Ready means a quorum: the first members of a new cluster must not wait for each other here.
- name: Start the server
  ansible.builtin.systemd_service:
    name: wgmap-server.service
    daemon_reload: true
    enabled: true
    state: started
    no_block: true
  when: not ansible_check_mode

- name: Wait until the cluster has a leader and every server has caught up
  ansible.builtin.import_tasks: healthy.yml
  vars:
    # An unreachable server is not waited for. It fails only the tasks that depend on it.
    map_server_unreachable: >-
      {{ groups[map_server_group] | difference(ansible_play_hosts)
         | map('extract', hostvars) | map(attribute='map_server_name', default='') | list
         + groups[map_server_group] | difference(ansible_play_hosts) }}
  when: not ansible_check_mode

- name: Check whether the service needs a restart
  ansible.builtin.include_role:
    name: wgmap.rollout.common
    tasks_from: outdated
  vars:
    common_service: wgmap-server
    common_config: "{{ map_server_config }}"
  when: not ansible_check_mode
