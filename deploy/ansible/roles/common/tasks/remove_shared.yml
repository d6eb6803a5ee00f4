---
- name: Look for remaining services
  ansible.builtin.find:
    paths: /etc/systemd/system
    patterns: [wgmap-agent.service, wgmap-server.service]
  register: common_services

- name: Remove the files and the group that all services share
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

- name: Let systemd read its units again
  ansible.builtin.systemd_service:
    daemon_reload: true
  changed_when: false
