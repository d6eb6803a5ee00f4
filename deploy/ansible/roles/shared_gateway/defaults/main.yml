---
# Required: shared_gateway_address, and for each machine shared_gateway_seat. Both machines of a
# pair have the same values, except for the seat.
shared_gateway_name: edge

# The pair's private key, on the control host. It is made for a new gateway.
shared_gateway_key_file: "{{ lookup('wgmap.rollout.operator_file', shared_gateway_name ~ '.key') }}"

# The URLs of the map servers' API. If empty, those of the inventory's servers.
shared_gateway_servers: []
# The file with the certificates of that API, on the control host. If empty, the system's.
# With the default, the servers themselves are asked.
shared_gateway_ca_file: "{{ lookup('wgmap.rollout.operator_file', 'api.crt') }}"

# The interface on which keepalived runs VRRP. If empty, other software must move the address.
shared_gateway_interface: ""
shared_gateway_vrrp_id: 67

# Private or directly connected networks from which customers connect. Others get no answer.
shared_gateway_client_networks: []
# DNS servers for the Internet's names. If empty, those of the machine.
shared_gateway_resolvers: []

# How many tenants share a process; with 1, none do. If 0, the release's default, which a machine
# with workers of another size takes at its next boot.
shared_gateway_tenants_per_worker: 0

# Post-quantum protection of the tunnels to the tenants' hosts: on, required or off. If empty, the
# release's default.
shared_gateway_post_quantum: ""

# Links to your own routers, by tenant. Each has the keys of [handoff.TENANT] in tenants.toml.
shared_gateway_handoffs: {}
# The interfaces that carry those links. While one is down, keepalived moves the address.
shared_gateway_trunks: []

# How long an upgrade waits for the next tenant to be served.
shared_gateway_ready_timeout_s: 180

shared_gateway_map_server_group: map_servers

# Further keys of tenants.toml, such as megabits_per_s.
shared_gateway_settings: {}
