---
# A server that does not serve need not wait for a healthy cluster: it is what makes that unhealthy.
# Asked for a while: during an election none serves, and all would restart at once.
- name: Ask whether it serves
  ansible.builtin.command:
    argv: ["{{ common_bin }}/wgmap", --json, status]
  register: map_server_status
  changed_when: false
  check_mode: false
  until: map_server_status.stdout | default('') | wgmap.rollout.trouble(only=map_server_name) | length == 0
  retries: 15
  delay: 1
  ignore_errors: true

- name: Go back at once where it does not
  when:
    - map_server_status is failed
    - common_in_use != common_rollback_dir | basename
  block:
    - name: Bring the release into use
      ansible.builtin.include_role:
        name: wgmap.rollout.common
        tasks_from: activate
      vars:
        common_wanted_dir: "{{ common_rollback_dir }}"

    - name: Restart into it
      ansible.builtin.systemd_service:
        name: wgmap-server.service
        daemon_reload: true
        state: restarted
        no_block: true
      when: not ansible_check_mode
