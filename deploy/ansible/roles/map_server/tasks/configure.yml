---
- name: Collect the members' identities
  ansible.builtin.slurp:
    src: /etc/wgmap/member.json
  loop: "{{ groups[map_server_group] }}"
  delegate_to: "{{ item }}"
  register: map_server_slurped
  ignore_unreachable: true
  failed_when: false
  check_mode: false

- name: Record the members
  ansible.builtin.set_fact:
    map_server_members: >-
      {{ map_server_slurped.results | selectattr('content', 'defined')
         | map(attribute='content') | map('b64decode') | map('from_json') | list }}

- name: Check for an existing configuration
  ansible.builtin.stat:
    path: "{{ map_server_config }}"
    get_checksum: false
  register: map_server_configured

- name: Fail if a member is missing at the first start
  ansible.builtin.assert:
    that: map_server_members | length == groups[map_server_group] | length
    fail_msg: >-
      only {{ map_server_members | map(attribute='name') | join(', ') }} of
      {{ groups[map_server_group] | join(', ') }} told their keys;
      all are needed to configure {{ inventory_hostname }} for the first time
    quiet: true
  when: not map_server_configured.stat.exists and not ansible_check_mode

- name: Write the configuration
  ansible.builtin.template:
    src: server.toml.j2
    dest: "{{ map_server_config }}"
    owner: root
    group: "{{ map_server_user }}"
    mode: "0640"
  when: map_server_members | length == groups[map_server_group] | length

- name: Write the systemd unit
  ansible.builtin.template:
    src: wgmap-server.service.j2
    dest: /etc/systemd/system/wgmap-server.service
    owner: root
    group: root
    mode: "0644"

- name: Write the shared units and firewall rules
  ansible.builtin.include_role:
    name: wgmap.rollout.common
    tasks_from: units
  vars:
    common_service: wgmap-server
    common_user: "{{ map_server_user }}"
    common_interfaces: ["{{ map_server_mesh_interface }}", "{{ map_server_control_interface }}"]
    common_open: "{{ {map_server_control_interface: 'udp dport { 53, 4342 }',
                      map_server_mesh_interface: 'tcp dport ' ~ map_server_raft_port} }}"
