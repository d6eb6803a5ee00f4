---
- name: Validate the map server
  ansible.builtin.assert:
    that: map_server_wrong | length == 0
    fail_msg: "{{ inventory_hostname }}: {{ map_server_wrong | join('; ') }}"
    quiet: true
  vars:
    map_server_wrong: >-
      {{ {'map_server_name': map_server_name, 'map_server_endpoints': map_server_endpoints,
          'map_server_metrics': map_server_metrics,
          'map_server_staleness_s': map_server_staleness_s,
          'map_server_ready_timeout_s': map_server_ready_timeout_s,
          'map_server_etcd_endpoints': map_server_etcd_endpoints,
          'map_server_etcd_prefix': map_server_etcd_prefix,
          'map_server_etcd_ca': map_server_etcd_ca,
          'map_server_etcd_certificate': map_server_etcd_certificate,
          'map_server_etcd_key': map_server_etcd_key,
          'map_server_raft_port': map_server_raft_port,
          'map_server_mesh_port': map_server_mesh_port,
          'map_server_control_port': map_server_control_port,
          'map_server_mesh_interface': map_server_mesh_interface,
          'map_server_control_interface': map_server_control_interface}
         | wgmap.rollout.wrong_settings }}

- name: Validate that the host is in the servers' group
  ansible.builtin.assert:
    that: inventory_hostname in groups[map_server_group] | default([])
    fail_msg: "map_server_group: {{ inventory_hostname }} is not in the group {{ map_server_group }}"
    quiet: true
