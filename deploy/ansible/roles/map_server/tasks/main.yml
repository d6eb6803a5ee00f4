---
- name: Make the directory of the configuration
  ansible.builtin.file:
    path: /etc/wgmap
    state: directory
    owner: root
    group: root
    mode: "0755"

- name: Create the group
  ansible.builtin.group:
    name: "{{ map_server_user }}"
    system: true

- name: Create the user
  ansible.builtin.user:
    name: "{{ map_server_user }}"
    group: "{{ map_server_user }}"
    system: true
    create_home: false
    home: "{{ map_server_state_dir }}"
    shell: /usr/sbin/nologin

- name: Create the state directory
  ansible.builtin.file:
    path: "{{ map_server_state_dir }}"
    state: directory
    owner: "{{ map_server_user }}"
    group: "{{ map_server_user }}"
    mode: "0700"

- name: Write configuration and units
  ansible.builtin.import_tasks: configure.yml
