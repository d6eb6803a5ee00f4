---
- name: Stop the daemons and interfaces
  ansible.builtin.import_tasks: stop.yml

- name: Remove the service's files
  ansible.builtin.file:
    path: "{{ item }}"
    state: absent
  loop:
    - /etc/systemd/system/{{ common_service }}.service
    - /etc/systemd/system/{{ common_service }}.service.d
    - /etc/systemd/system/{{ common_service }}-wg@.service
    - /etc/systemd/system/{{ common_service }}-guard.service
    - /etc/systemd/networkd.conf.d/{{ common_service }}.conf
    - "{{ common_config }}"
    - "{{ common_state_dir }}"

- name: Look for the other service
  ansible.builtin.find:
    paths: /etc/systemd/system
    patterns: [wgmap-agent.service, wgmap-server.service]
  register: common_services

- name: Remove what an agent and a map server share
  when: common_services.matched == 0
  block:
    - name: Remove the shared files
      ansible.builtin.file:
        path: "{{ item }}"
        state: absent
      loop: >-
        {{ ['/etc/modules-load.d/wgmap.conf', '/etc/wgmap', common_root]
           + (common_shown | map('regex_replace', '^', '/usr/local/')) }}

    - name: Remove the group for the sockets of wireguard-go
      ansible.builtin.group:
        name: "{{ common_socket_group }}"
        state: absent

- name: Remove the user
  ansible.builtin.user:
    name: "{{ common_user }}"
    state: absent

- name: Let systemd read its units again
  ansible.builtin.systemd_service:
    daemon_reload: true
  changed_when: false
