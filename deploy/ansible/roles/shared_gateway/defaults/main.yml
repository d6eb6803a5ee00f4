---
# Required: shared_gateway_address, shared_gateway_key_file, shared_gateway_servers, and for each
# machine shared_gateway_seat. Both machines of a pair have the same values, except for the seat.
shared_gateway_name: edge

# The file with the certificates of the servers' API, on the control host. If empty, the system's.
shared_gateway_ca_file: ""

# The interface on which keepalived moves the address. If empty, something else must move it.
shared_gateway_interface: ""
shared_gateway_vrrp_id: 67

# The limits of each tenant's agent, together with its wireguard-go.
shared_gateway_memory_max: 512M
shared_gateway_cpu_quota: 100%

shared_gateway_map_server_group: map_servers

# Further keys of tenants.toml, such as resolvers, client_networks or megabits_per_s.
shared_gateway_settings: {}
