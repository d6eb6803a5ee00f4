---
map_server_name: "{{ inventory_hostname }}"

# Where the other servers and the agents reach it: an address, not a name.
map_server_endpoint: "{{ ansible_host | default(inventory_hostname) }}"

map_server_state_dir: /var/lib/wgmap
map_server_user: wgmap-server
map_server_config: /etc/wgmap/server.toml

# No authoritative answer is older than this many seconds.
map_server_staleness_s: 1.0

map_server_mesh_prefix: fd77:676d:6d65::/64
map_server_mesh_port: 51821
map_server_control_port: 51822
map_server_raft_port: 4343
map_server_also_port: 0
map_server_relay: true
map_server_relay_ports: [51820]
map_server_mesh_interface: wgm-mesh
map_server_control_interface: wgm-ctl

# Where Prometheus asks it: ADDRESS:PORT, or the path of a socket; empty: nowhere. What comes over
# the underlay is not protected: give it an address of a network for management.
map_server_metrics: ""

# The admin API over TLS: listen, certificate, key and tokens, as in the section [admin].
map_server_admin: {}

# Who the members are: the inventory's group of this name.
map_server_group: map_servers

# How long a step waits for a server to be in step with the others.
map_server_ready_timeout_s: 120

# Servers that are known to be away, and are not waited for.
map_server_unreachable: []

# Releases that servers must run to be well, by their names; of others it does not matter.
map_server_expected_releases: {}

# Which release an upgrade brings into use.
map_server_release_dir: "{{ common_release_dir }}"
