---
- name: Check whether the server is serving
  ansible.builtin.import_tasks: serving.yml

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
