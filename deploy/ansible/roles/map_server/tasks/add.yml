---
- name: List the members
  ansible.builtin.command:
    argv: ["{{ common_bin }}/wgmap", --json, server, list]
  register: map_server_list
  changed_when: false
  check_mode: false

- name: Read the new server's keys and addresses
  ansible.builtin.slurp:
    src: /etc/wgmap/member.json
  delegate_to: "{{ map_server_new }}"
  register: map_server_new_file

- name: Record the new server's identity
  ansible.builtin.set_fact:
    map_server_newcomer: "{{ map_server_new_file.content | b64decode | from_json }}"

- name: Add the server and wait until it is a voter
  ansible.builtin.command:
    argv: >-
      {{ map_server_add_argv + map_server_newcomer.other_endpoints | default([])
         | map('regex_replace', '^', '--other-endpoint=') | list }}
  vars:
    map_server_add_argv:
      - "{{ common_bin }}/wgmap"
      - server
      - add
      - "{{ map_server_newcomer.name }}"
      - --mesh-key
      - "{{ map_server_newcomer.mesh_key }}"
      - --control-key
      - "{{ map_server_newcomer.control_key }}"
      - --endpoint
      - "{{ '[' ~ map_server_newcomer.endpoint ~ ']' if ':' in map_server_newcomer.endpoint
          else map_server_newcomer.endpoint }}:{{ map_server_newcomer.control_port }}"
      - --mesh-address
      - "{{ map_server_newcomer.mesh_address }}"
      - --control-address
      - "{{ map_server_newcomer.control_address }}"
  changed_when: true
  when: >-
    (map_server_list.stdout | from_json).servers | selectattr('member')
    | selectattr('mesh_key', 'equalto', map_server_newcomer.mesh_key) | length == 0

- name: Wait until the cluster is healthy
  ansible.builtin.import_tasks: healthy.yml
