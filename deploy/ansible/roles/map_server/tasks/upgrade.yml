---
- name: Wait until the cluster is healthy
  ansible.builtin.import_tasks: healthy.yml

- name: Read the active release
  ansible.builtin.stat:
    path: "{{ common_root }}/current"
  register: map_server_current

# An interrupted run may have activated the release without restarting the service.
- name: Decide whether an upgrade is needed
  ansible.builtin.set_fact:
    map_server_release: "{{ map_server_release_dir | basename }}"
    map_server_due: >-
      {{ map_server_current.stat.lnk_source | basename != map_server_release_dir | basename
         or map_server_runs != map_server_release_dir | basename }}

- name: Activate the release
  when: map_server_due
  block:
    - name: Add the client for etcd to the release
      ansible.builtin.include_role:
        name: wgmap.rollout.common
        tasks_from: etcd_client
      vars:
        common_wanted_dir: "{{ map_server_release_dir }}"
      when: map_server_etcd_endpoints | length > 0

    - name: Transfer leadership
      ansible.builtin.include_tasks: transfer.yml

    - name: Activate the release
      ansible.builtin.include_role:
        name: wgmap.rollout.common
        tasks_from: activate
      vars:
        common_wanted_dir: "{{ map_server_release_dir }}"

    # Do not wait here: a release that never becomes ready must not block the play for ever.
    - name: Restart the server with the release
      ansible.builtin.systemd_service:
        name: wgmap-server.service
        daemon_reload: true
        state: restarted
        no_block: true
      when: not ansible_check_mode

    - name: Wait until the server is authoritative and the cluster is healthy
      ansible.builtin.include_tasks: healthy.yml
      vars:
        map_server_expected_releases: "{{ {map_server_name: map_server_release} }}"
      when: not ansible_check_mode
