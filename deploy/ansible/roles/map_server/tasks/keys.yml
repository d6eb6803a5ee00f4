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

- name: Look for the keys
  ansible.builtin.stat:
    path: "{{ map_server_state_dir }}/mesh.key"
    get_checksum: false
  register: map_server_key_file

- name: Generate the missing keys on the host
  ansible.builtin.command:
    argv:
      - setpriv
      - "--reuid={{ map_server_user }}"
      - "--regid={{ map_server_user }}"
      - --clear-groups
      - "{{ common_bin }}/wgmap-server"
      - keygen
      - --json
      - --dir
      - "{{ map_server_state_dir }}"
  register: map_server_keygen
  changed_when: not map_server_key_file.stat.exists
  check_mode: false
  when: map_server_key_file.stat.exists or not ansible_check_mode

- name: Write the server's identity for the other members
  ansible.builtin.copy:
    dest: /etc/wgmap/member.json
    content: "{{ map_server_member | to_nice_json(sort_keys=true) }}\n"
    owner: root
    group: root
    mode: "0644"
  vars:
    map_server_public: "{{ map_server_keygen.stdout | from_json }}"
    map_server_member:
      name: "{{ map_server_name }}"
      mesh_key: "{{ map_server_public.mesh_key }}"
      control_key: "{{ map_server_public.control_key }}"
      endpoint: "{{ map_server_endpoint }}"
      other_endpoints: >-
        {{ map_server_other_endpoints | map('regex_replace', '^(.*:.*)$', '[\1]')
           | map('regex_replace', '$', ':' ~ map_server_control_port) | list }}
      control_port: "{{ map_server_control_port }}"
      mesh_address: >-
        {{ map_server_public.mesh_key | wgmap.rollout.derived_address(map_server_mesh_prefix) }}
      control_address: >-
        {{ map_server_public.control_key | wgmap.rollout.derived_address(common_control_prefix) }}
  when: map_server_keygen is not skipped
