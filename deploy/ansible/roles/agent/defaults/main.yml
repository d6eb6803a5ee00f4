---
agent_name: "{{ inventory_hostname }}"
agent_instance: 0

# Overlay prefixes of this host. If the list is empty, the host gets the next free addresses.
agent_prefixes: []

# What goes through tunnels.
agent_overlay: "{{ common_overlay }}"

# Endpoints that it may register as well as the one that its control tunnel comes from.
agent_allowed_endpoints: []

# Tags of this host, each WORD or KEY=VALUE. Tags that are not listed here are removed.
agent_tags: []

agent_state_dir: /var/lib/wgmap-agent
agent_user: wgmap-agent
agent_config: /etc/wgmap/agent.toml
agent_tun_interface: wgm-tun
agent_tun_mtu: 1420
agent_control_interface: wgm-ctl
agent_control_port: 51822
agent_data_interface: wgm-data
agent_data_port: 51820

agent_idle_timeout_s: 900

# Domain of the names of peers on this host.
agent_domain: wgmap

# Where Prometheus asks it: ADDRESS:PORT, or the path of a socket; empty: nowhere.
agent_metrics: ""

# The group of the inventory whose servers are asked and enrol it.
agent_map_server_group: map_servers

agent_ready_timeout_s: 120

# How many agents are upgraded or changed at a time, and how they are spread within a batch.
agent_batch: 20%
agent_jitter_s: 10

# Which release an upgrade brings into use.
agent_release_dir: "{{ common_release_dir }}"
