---
- name: Validate the map server
  ansible.builtin.assert:
    that: map_server_wrong | length == 0
    fail_msg: "{{ inventory_hostname }}: {{ map_server_wrong | join('; ') }}"
    quiet: true
  vars:
    map_server_wrong: >-
      {{ {'map_server_api_networks': map_server_api_networks,
          'map_server_etcd_endpoints': map_server_etcd_endpoints,
          'map_server_etcd_ca': map_server_etcd_ca,
          'map_server_etcd_certificate': map_server_etcd_certificate,
          'map_server_etcd_key': map_server_etcd_key,
          'map_server_mesh_port': map_server_mesh_port,
          'map_server_control_port': map_server_control_port}
         | wgmap.rollout.wrong_settings
         + ([] if map_server_group in group_names
            else ['map_server_group: the host is not in the group ' ~ map_server_group]) }}
