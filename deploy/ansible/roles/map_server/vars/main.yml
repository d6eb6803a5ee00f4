---
# The server's copies of the credentials for etcd.
map_server_etcd_dir: /etc/wgmap/etcd
map_server_uses_etcd: "{{ map_server_etcd_endpoints | length > 0 }}"

map_server_api: >-
  {{ {'listen': '0.0.0.0:8443', 'certificate': '/etc/wgmap/api.crt', 'key': '/etc/wgmap/api.key'}
     | combine(map_server_admin) if map_server_admin else {} }}
map_server_api_url: "{{ [inventory_hostname] | wgmap.rollout.api_urls(hostvars) | first }}"

# Without the key's file, a server goes on encrypting to the key that it has, or else the members.
map_server_backup_key_file: >-
  {{ backup_key | expanduser | realpath if backup_key | default('')
     else lookup('wgmap.rollout.operator_file', 'backup.key') }}
map_server_backup_keys_in_use: >-
  {{ [common_machine] | map(attribute='server.settings.backup.encrypt_to', default='') | select | list
     or map_server_survey.results | default([]) | selectattr('server', 'defined') | selectattr('server.is_member')
        | map(attribute='server.settings.backup.encrypt_to', default='') | select | unique(case_sensitive=true) | list }}
map_server_backup_public_key: >-
  {{ map_server_backups_encrypt_to
     or (lookup('ansible.builtin.file', map_server_backup_key_file) | wgmap.rollout.public_key
         if map_server_backup_key_file is file else map_server_backup_keys_in_use | first | default('')) }}

# From the last `wgmap status`. A server that does not answer has no version, and awaits nothing.
map_server_state: "{{ map_server_status | wgmap.rollout.printed_status }}"
map_server_versions: "{{ map_server_state.servers | default([]) | items2dict(key_name='name', value_name='version') }}"
map_server_own_version: "{{ map_server_versions[map_server_name | string] | default('', true) }}"
map_server_awaits_confirmation: >-
  {{ map_server_state.format_version | default(0) < map_server_state.newest_format_version | default(0) }}

map_server_mesh:
  port: "{{ map_server_mesh_port | int }}"
  raft_port: "{{ map_server_raft_port | int }}"
  # With these the servers find each other even if all of them have new addresses.
  peers: "{{ groups[map_server_group] | reject('equalto', inventory_hostname) | wgmap.rollout.mesh_peers(hostvars) }}"
map_server_etcd:
  endpoints: "{{ map_server_etcd_endpoints }}"
  ca: "{{ map_server_etcd_dir }}/ca.pem"
  certificate: "{{ map_server_etcd_dir }}/certificate.pem"
  key: "{{ map_server_etcd_dir }}/key.pem"

# The parts of server.toml, by the variable that decides each.
map_server_settings:
  map_server_name: {server: {name: "{{ map_server_name | string }}", state_dir: /var/lib/wgmap}}
  map_server_endpoints: {server: {endpoints: "{{ map_server_endpoints }}"}}
  map_server_staleness_s: {server: {staleness_s: "{{ map_server_staleness_s | float }}"}}
  map_server_responders: {server: {responders: "{{ map_server_responders | int or '' }}"}}
  map_server_control_port: {control: {port: "{{ map_server_control_port | int }}"}}
  common_control_prefix: {control: {prefix: "{{ common_control_prefix }}"}}
  map_server_also_port: {control: {also_port: "{{ map_server_also_port | int or '' }}"}}
  map_server_tls_port: {control: {tls_port: "{{ map_server_tls_port | int or '' }}"}}
  map_server_relay: {control: {relay: "{{ map_server_relay | bool }}"}}
  map_server_relay_ports: {control: {relay_ports: "{{ map_server_relay_ports | map('int') | list }}"}}
  map_server_mesh_port: {mesh: {port: "{{ '' if map_server_uses_etcd else map_server_mesh.port }}"}}
  map_server_raft_port: {mesh: {raft_port: "{{ '' if map_server_uses_etcd else map_server_mesh.raft_port }}"}}
  map_server_group: {mesh: {peers: "{{ '' if map_server_uses_etcd else map_server_mesh.peers }}"}}
  map_server_etcd_endpoints: {etcd: "{{ map_server_etcd if map_server_uses_etcd else '' }}"}
  map_server_etcd_prefix: {etcd: {prefix: "{{ map_server_etcd_prefix if map_server_uses_etcd else '' }}"}}
  map_server_backups_keep: {backup: {keep: "{{ map_server_backups_keep | int }}"}}
  map_server_backups_encrypt_to: {backup: {encrypt_to: "{{ map_server_backup_public_key }}"}}
  map_server_metrics: {metrics: {listen: "{{ map_server_metrics }}"}}
  map_server_admin: {admin: "{{ map_server_api }}"}
  map_server_oidc: {admin: {oidc: "{{ map_server_oidc }}"}}
  map_server_users: {admin: {users: "{{ map_server_users }}"}}
  # Only `wgmap-server init` reads this. Afterwards the cluster decides: see `wgmap tenant list`.
  common_overlay: {overlay: {prefixes: "{{ common_overlay }}"}}

# The rules follow the file, which may also have values that were set on the machine.
map_server_in_file: "{{ map_server_file.settings }}"
map_server_open_ports:
  - {protocol: udp, port: "{{ map_server_in_file.control.port }}"}
  - {protocol: udp, port: "{{ map_server_in_file.control.also_port | default(0) }}"}
  - {protocol: tcp, port: "{{ map_server_in_file.control.tls_port | default(0) }}"}
  - {protocol: udp, port: "{{ map_server_in_file.mesh.port | default(0) }}"}
  - protocol: tcp
    port: "{{ map_server_in_file.admin.listen | default('') | wgmap.rollout.listen_port }}"
    sources: "{{ groups.shared_gateways | default([]) | wgmap.rollout.addresses(hostvars) + map_server_api_networks }}"
  - protocol: tcp
    port: "{{ map_server_in_file.metrics.listen | default('') | wgmap.rollout.listen_port }}"
    sources: "{{ common_metrics_sources }}"
map_server_firewall_rules: >-
  {{ map_server_open_ports | selectattr('port') | list + [{'interface': 'wgm-ctl'}]
     + ([] if map_server_uses_etcd else [{'interface': 'wgm-mesh'}]) }}
