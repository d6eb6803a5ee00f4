---
# The default of map_server_metrics, which hostvars lacks because it is a role's.
monitoring_server_default: "{{ '0.0.0.0:9342' if groups.monitoring | default([]) else '' }}"
monitoring_servers: "{{ groups[monitoring_map_server_group] | default([]) }}"
monitoring_server_targets: >-
  {{ monitoring_servers | wgmap.rollout.scrape_targets(hostvars, 'map_server_metrics', monitoring_server_default) }}
monitoring_unscraped_servers: "{{ monitoring_servers | wgmap.rollout.unscraped(hostvars, monitoring_server_targets) }}"
monitoring_agent_targets: >-
  {{ groups[monitoring_agent_group] | default([]) | wgmap.rollout.scrape_targets(hostvars, 'agent_metrics') }}
monitoring_signature: "# Written by the role wgmap.rollout.monitoring."
