---
- name: Refuse to move a member to another log
  ansible.builtin.import_tasks: engine.yml

- name: Install the credentials for etcd
  ansible.builtin.include_tasks: credentials.yml
  when: map_server_etcd_endpoints | length > 0

- name: Write the configuration
  ansible.builtin.template:
    src: server.toml.j2
    dest: "{{ map_server_config }}"
    owner: root
    group: "{{ map_server_user }}"
    mode: "0640"

- name: Write the systemd unit
  ansible.builtin.template:
    src: wgmap-server.service.j2
    dest: /etc/systemd/system/wgmap-server.service
    owner: root
    group: root
    mode: "0644"

- name: Write the shared units
  ansible.builtin.include_role:
    name: wgmap.rollout.common
    tasks_from: units
  vars:
    common_service: wgmap-server
    common_user: "{{ map_server_user }}"
    common_interfaces: >-
      {{ ([] if map_server_etcd_endpoints else [map_server_mesh_interface]) + [map_server_control_interface] }}
