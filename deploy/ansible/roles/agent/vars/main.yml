---
agent_records: >-
  {{ ansible_play_hosts | map('extract', hostvars) | selectattr('agent_record', 'defined')
     | map(attribute='agent_record') | list }}
agent_path: "{{ agent_tenant }}/{{ agent_name }}"
agent_must_join: >-
  {{ agent_path in agent_todo.invitations and agent_path not in agent_kept.suspended and not ansible_check_mode }}
agent_record_file: "{{ lookup('wgmap.rollout.operator_file', 'deployed.json') }}"
agent_record_on_server: /etc/wgmap/deployed.json

# The cluster as compare.yml has read it, merged with the inventory of the hosts that have not failed.
agent_tenants: "{{ agent_listed.tenants | default('[]') }}"
agent_peers: "{{ agent_listed.hosts | default('[]') }}"
agent_groups: "{{ agent_listed.groups | default('[]') }}"
agent_cluster:
  tenants: "{{ agent_tenants | from_json }}"
  peers: "{{ agent_peers | from_json }}"
  groups: "{{ agent_groups | from_json }}"
  policies: >-
    {{ dict(agent_in_force.results | map(attribute='item') | zip(agent_in_force.results | map(attribute='stdout'))) }}
agent_merged: >-
  {{ agent_records | wgmap.rollout.keep_changes(agent_cluster, agent_deployed, overwrite=common_overwrite | bool) }}

# With --check on empty machines no server answers, and the tasks that need one are skipped.
agent_enroller: "{{ agent_answers | map(attribute='item') | first | default(inventory_hostname) }}"

# The command that changes the peers of the tenant agent_changed_tenant, and its machine. A signing
# directory stays on the control host. Only the inventory says which tenants have one.
agent_signs: "{{ agent_changed_tenant in agent_todo.trust_dirs }}"
agent_writer: "{{ 'localhost' if agent_signs else agent_enroller }}"
agent_wgmap: >-
  {{ ['env', 'WGMAP_TRUST=' ~ agent_todo.trust_dirs[agent_changed_tenant], agent_trust_command]
     if agent_signs else ['wgmap'] }}

# Why a step of enrol.yml has failed, by tenant. A step has results only once it has ended. The exit
# code 3 means that a policy is in the log, but a server has not confirmed it.
agent_refusals: >-
  {{ (agent_tenants_set.results | default([]) + agent_groups_set.results | default([])
      + agent_peers_set.results | default([]) + agent_policy_diffs.results | default([])
      + agent_policies_set.results | default([]) | selectattr('rc', 'defined') | rejectattr('rc', 'equalto', 3) | list)
     | wgmap.rollout.refusals }}

agent_has_devices: "{{ agent_group != '' and agent_group_key_file != '' }}"
agent_has_vrrp: "{{ agent_group != '' and agent_group_interface != '' }}"
agent_offers_exit: "{{ agent_exit | bool or (agent_group != '' and agent_group_exit | bool) }}"
# A host accepts a network from the map servers only if its own file offers it.
agent_offered_routes: >-
  {{ agent_prefixes | wgmap.rollout.offered_routes
     + (agent_group_prefixes if agent_group else []) | wgmap.rollout.offered_routes(agent_has_devices) }}
# An exit forwards the IP versions of the overlay, and a router those of its networks and pools.
agent_forwarded_versions: >-
  {{ (agent_overlay if agent_offers_exit else agent_prefixes + (agent_group_prefixes if agent_group else []))
     | wgmap.rollout.network_versions }}
agent_gateway_key: /etc/wgmap/gateway.key
agent_has_preshared_keys: "{{ agent_has_devices and agent_group_preshared_keys_file != '' }}"
agent_preshared_keys: /etc/wgmap/gateway.psk

# The parts of agent.toml, by the variable that decides each. An empty string means unset.
agent_settings:
  agent_overlay: {agent: {overlay: "{{ agent_overlay }}"}}
  agent_prefixes: {agent: {routes: "{{ agent_offered_routes or '' }}"}}
  agent_exit: {agent: {offer_exit: "{{ agent_offers_exit or '' }}"}}
  agent_masquerade: {agent: {masquerade: "{{ agent_masquerade | bool or '' }}"}}
  agent_connections_per_prefix: {agent: {connections_per_prefix: "{{ agent_connections_per_prefix | int }}"}}
  agent_idle_timeout_s: {agent: {idle_timeout_s: "{{ agent_idle_timeout_s | float }}"}}
  agent_post_quantum:  # YAML reads a bare on or off as a boolean.
    agent: {post_quantum: "{{ {true: 'on', false: 'off'}.get(agent_post_quantum, agent_post_quantum) }}"}
  agent_local_networks: {underlay: {local_networks: "{{ agent_local_networks | default('') }}"}}
  agent_enforced_max_age_hours:
    cache:
      max_age_hours: "{{ agent_enforced_max_age_hours | float or '' }}"
      enforce_max_age: "{{ agent_enforced_max_age_hours | float != 0 or '' }}"
  agent_tun_mtu: {tun: {mtu: "{{ agent_tun_mtu | int }}"}}
  agent_control_port: {control: {port: "{{ agent_control_port | int }}"}}
  common_control_prefix: {control: {prefix: "{{ common_control_prefix }}"}}
  agent_data_port: {data: {port: "{{ agent_data_port | int }}"}}
  agent_group_key_file: {gateway: {key_file: "{{ agent_gateway_key if agent_has_devices else '' }}"}}
  agent_group_preshared_keys_file:
    gateway: {preshared_keys_file: "{{ agent_preshared_keys if agent_has_preshared_keys else '' }}"}
  agent_group_carrier_nats: {gateway: {carrier_nats: "{{ agent_has_devices and agent_group_carrier_nats or '' }}"}}
  agent_group_routed_networks:
    gateway: {routed_networks: "{{ agent_has_devices and agent_group_routed_networks or '' }}"}
  agent_group_mtu: {gateway: {mtu: "{{ agent_has_devices and agent_group_mtu | int or '' }}"}}
  agent_group_dns: {gateway: {resolvers: "{{ agent_has_devices and agent_group_dns or '' }}"}}
  agent_domain: {names: {domain: "{{ agent_domain }}"}}
  agent_metrics: {metrics: {listen: "{{ agent_metrics }}"}}
  # With these a host finds the servers even if all of them have new addresses.
  agent_map_server_group: {server: "{{ agent_answers | wgmap.rollout.server_entries or '' }}"}

# The rules follow the file, which may also have values that were set on the machine.
agent_in_file: "{{ agent_file.settings }}"
agent_is_gateway: "{{ agent_in_file.gateway.key_file is defined }}"
agent_forwards: >-
  {{ agent_is_gateway or agent_in_file.agent.keys() | intersect(['routes', 'managed_routes', 'offer_exit']) != [] }}
# This reads the variables of all agents, and Jinja evaluates it even in a branch that is not taken.
agent_other_members: >-
  {{ (groups.agents if agent_has_vrrp else []) | difference([inventory_hostname]) | sort
     | wgmap.rollout.members(hostvars, agent_tenant, agent_group) }}
agent_metrics_port: "{{ agent_in_file.metrics.listen | default('') | wgmap.rollout.listen_port }}"
agent_firewall_rules: >-
  {{ [{'protocol': 'udp', 'port': agent_in_file.data.port}, {'interface': 'wgm-agent'}, {'interface': 'wgm-data'}]
     + ([{'interface': 'wgm-data', 'forward': true}] if agent_forwards else [])
     + ([{'protocol': 'udp', 'port': agent_group_port | int}, {'interface': 'wgm-gateway'},
         {'interface': 'wgm-gateway', 'forward': true}] if agent_is_gateway else [])
     + ([{'protocol': 'vrrp', 'sources': agent_other_members | wgmap.rollout.addresses(hostvars)}]
        if agent_has_vrrp else [])
     + ([{'protocol': 'tcp', 'port': agent_metrics_port, 'sources': common_metrics_sources}]
        if agent_metrics_port else []) }}
