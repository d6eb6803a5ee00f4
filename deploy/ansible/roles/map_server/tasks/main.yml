---
- name: Check the machine
  ansible.builtin.import_tasks: own_machine.yml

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

- name: Add the client for etcd to the active release
  ansible.builtin.include_role:
    name: wgmap.rollout.common
    tasks_from: etcd_client
  vars:
    common_wanted_dir: "{{ common_current.stat.lnk_source | default(common_release_dir) }}"
  when: map_server_etcd_endpoints | length > 0
