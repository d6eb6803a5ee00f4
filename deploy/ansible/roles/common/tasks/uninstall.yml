---
- name: Stop the daemons and interfaces
  ansible.builtin.import_tasks: stop.yml

- name: Remove the files
  ansible.builtin.file:
    path: "{{ item }}"
    state: absent
  loop: >-
    {{ ['/etc/systemd/system/wgmap-wg@.service', '/etc/systemd/system/wgmap-firewall.service',
        '/etc/systemd/system/' ~ common_service ~ '.service',
        '/etc/systemd/system/' ~ common_service ~ '.service.d',
        '/etc/systemd/system/nftables.service.d/20-wgmap.conf',
        '/etc/modules-load.d/wgmap.conf', '/etc/wgmap', common_root, common_state_dir]
       + (common_shown | map('regex_replace', '^', '/usr/local/')) }}

- name: Remove the user
  ansible.builtin.user:
    name: "{{ common_user }}"
    state: absent

- name: Let systemd read its units again
  ansible.builtin.systemd_service:
    daemon_reload: true
  changed_when: false
