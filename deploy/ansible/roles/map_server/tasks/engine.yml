---
# With another engine or prefix a member would not find its data, and would stop serving.
- name: Read the prefix in etcd that a member uses
  ansible.builtin.command:
    argv: [sed, -n, '/^\[etcd\]/,/^$/ s/^prefix = "\(.*\)"$/\1/p', "{{ map_server_config }}"]
    removes: "{{ map_server_state_dir }}/membership.json"
  register: map_server_prefix_in_use
  changed_when: false
  failed_when: false  # A missing file is written again.
  check_mode: false

- name: Refuse another engine or prefix
  ansible.builtin.assert:
    that: map_server_prefix_in_use.stdout == (map_server_etcd_prefix if map_server_etcd_endpoints else '')
    fail_msg: >-
      map_server_etcd_endpoints, map_server_etcd_prefix: {{ inventory_hostname }} keeps its log
      {{ 'in etcd below ' ~ map_server_prefix_in_use.stdout if map_server_prefix_in_use.stdout else 'on its own disk' }},
      and a deployment does not move it. Undo the change, or see "Use etcd" in docs/ansible.md.
    quiet: true
  when: map_server_prefix_in_use.rc == 0 and map_server_prefix_in_use.start is not none
