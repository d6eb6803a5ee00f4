---
agent_records: >-
  {{ ansible_play_hosts | map('extract', hostvars) | selectattr('agent_record', 'defined')
     | map(attribute='agent_record') | list }}
agent_path: "{{ agent_tenant }}/{{ agent_name }}"
agent_must_join: "{{ agent_path in agent_todo.invitations and not ansible_check_mode }}"

# The command that changes the peers of the tenant agent_changed_tenant, and its machine. A signing
# directory stays on the control host. Only the inventory says which tenants have one.
agent_signs: "{{ agent_changed_tenant in agent_todo.trust_dirs }}"
agent_writer: "{{ 'localhost' if agent_signs else agent_enroller }}"
agent_wgmap: >-
  {{ ['env', 'WGMAP_TRUST=' ~ agent_todo.trust_dirs[agent_changed_tenant], agent_trust_command]
     if agent_signs else [common_bin ~ '/wgmap'] }}

agent_has_devices: "{{ agent_group != '' and agent_group_key_file != '' }}"
agent_offers_exit: "{{ agent_exit | bool or (agent_group != '' and agent_group_exit | bool) }}"
# A host takes a network from the map servers only if its own file offers it.
agent_offered_routes: >-
  {{ agent_prefixes | wgmap.rollout.offered_routes
     + (agent_group_prefixes if agent_group else []) | wgmap.rollout.offered_routes(agent_has_devices) }}
# An exit forwards the IP versions of the overlay, and a router those of its networks and pools.
agent_forwarded_versions: >-
  {{ (agent_overlay if agent_offers_exit else agent_prefixes + (agent_group_prefixes if agent_group else []))
     | wgmap.rollout.network_versions }}
agent_gateway_key: /etc/wgmap/gateway.key
agent_resolvers: "{{ agent_group_prefixes | wgmap.rollout.resolvers if agent_has_devices else [] }}"
agent_wireguard_interfaces: >-
  {{ [agent_control_interface, agent_data_interface] + ([agent_gateway_interface] if agent_has_devices else []) }}

# The programs that run beside the agent on a member of a group.
agent_companions:
  - program: dnsmasq
    package: dnsmasq-base  # The package dnsmasq would start one on all addresses.
    service: wgmap-agent-dns
    config: /etc/wgmap/dnsmasq.conf
    validate: dnsmasq --test --conf-file=%s
    is_wanted: "{{ agent_has_devices }}"
  - program: keepalived
    package: keepalived  # Its own service does not start without a file in /etc/keepalived.
    service: wgmap-agent-vrrp
    config: /etc/wgmap/keepalived.conf
    validate: keepalived --config-test --use-file=%s
    is_wanted: "{{ agent_group != '' and agent_group_interface != '' }}"
