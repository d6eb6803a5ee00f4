---
# A server that is not serving need not wait for a healthy cluster, because it is the fault.
# The check retries: during an election no server serves, and all would restart at once.
- name: Check whether the server is serving
  ansible.builtin.command:
    argv: ["{{ common_bin }}/wgmap", --json, status]
  register: map_server_status
  changed_when: false
  check_mode: false
  until: map_server_status.stdout | default('') | wgmap.rollout.trouble(only=map_server_name) | length == 0
  retries: 15
  delay: 1
  ignore_errors: true

- name: Roll back a server that is not serving
  when:
    - map_server_status is failed
    - common_in_use != common_rollback_dir | basename
  block:
    - name: Activate the release
      ansible.builtin.include_role:
        name: wgmap.rollout.common
        tasks_from: activate
      vars:
        common_wanted_dir: "{{ common_rollback_dir }}"

    - name: Restart the server with the release
      ansible.builtin.systemd_service:
        name: wgmap-server.service
        daemon_reload: true
        state: restarted
        no_block: true
      when: not ansible_check_mode
