---
agent_name: "{{ inventory_hostname }}"

# The name or number of its instance. A missing one is made, with agent_overlay as its overlay.
agent_instance: 0

# Overlay prefixes of this host. If the list is empty, the host gets the next free addresses.
agent_prefixes: []

# The prefixes that are routed through tunnels.
agent_overlay: "{{ common_overlay }}"

# Endpoints that the agent may register besides those at which it has received from a server.
agent_allowed_endpoints: []

# Tags of this host, each WORD or KEY=VALUE. Tags that are not listed here are removed.
agent_tags: []

# The file with the access rules of this host's instance, on the control host. If no host of an
# instance names one, its policy is left alone.
agent_policy: ""

agent_state_dir: /var/lib/wgmap-agent
agent_user: wgmap-agent
agent_config: /etc/wgmap/agent.toml
agent_tun_interface: wgm-tun
agent_tun_mtu: 1420
agent_control_interface: wgm-agent
agent_control_port: 51823
agent_data_interface: wgm-data
agent_data_port: 51820

agent_idle_timeout_s: 900

# Domain of the names of peers on this host.
agent_domain: wgmap

# The metrics listener: ADDRESS:PORT, a socket's path, or empty to disable it.
agent_metrics: ""

# The inventory group of the map servers that enrol and serve this agent.
agent_map_server_group: map_servers

agent_ready_timeout_s: 120

# How many agents are upgraded or changed at a time, and how they are spread within a batch.
agent_batch: 20%
agent_jitter_s: 10

# The release that an upgrade activates.
agent_release_dir: "{{ common_release_dir }}"
