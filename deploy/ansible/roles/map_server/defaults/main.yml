---
map_server_name: "{{ inventory_hostname }}"

# Where the agents and the other servers reach it: addresses or DNS names, each HOST or HOST:PORT.
map_server_endpoints: ["{{ ansible_host | default(inventory_hostname) }}"]

# No authoritative answer is older than this many seconds.
map_server_staleness_s: 1.0

# The number of processes that answer the agents. With 0 the file gets no such key, and the server has one.
map_server_responders: 0

# With endpoints, the cluster keeps its log in this etcd, and the servers have no mesh.
map_server_etcd_endpoints: []
map_server_etcd_prefix: /wgmap/

# PEM files on the control host; etcd needs all three. The certificate names the etcd user, so give each
# server its own, as in "/path/to/{{ inventory_hostname }}.pem".
map_server_etcd_ca: ""
map_server_etcd_certificate: ""
map_server_etcd_key: ""

map_server_mesh_port: 51821
map_server_control_port: 51822
map_server_raft_port: 4343
map_server_also_port: 0
map_server_tls_port: 0
map_server_relay: true
map_server_relay_ports: [51820]

# The metrics listener: ADDRESS:PORT, a socket's path, or empty to disable it. Other machines
# need the token that the role installs. The traffic is not encrypted.
map_server_metrics: "{{ '0.0.0.0:9342' if groups.monitoring | default([]) else '' }}"

# The daily backups: their number, and a WireGuard public key to which they are encrypted. If that is
# empty, it is the public half of .wgmap/backup.key beside the inventory.
map_server_backups_keep: 7
map_server_backups_encrypt_to: ""

# The API and the web UI: listen, certificate and key, as in the section [admin]. A missing
# certificate is made. An empty dictionary closes the API.
map_server_admin: {listen: "0.0.0.0:8443"}
# Networks for which the firewall opens it, besides the machines of the shared gateways.
map_server_api_networks: []

# Sign-in with OpenID Connect: issuer, client_id and roles, as in the section [admin.oidc].
map_server_oidc: {}

# The sign-in of the owners of devices, as in the section [admin.users].
map_server_users: {}

# The inventory group that lists the members.
map_server_group: map_servers

# How long a step waits for a server to catch up with the others.
map_server_ready_timeout_s: 120

# An upgrade stops if the state directory has fewer free MiB.
map_server_disk_mb: 512

# Servers that are known to be down, and are not waited for.
map_server_unreachable: []

# The required release by server name. Other servers may run any release.
map_server_expected_releases: {}
