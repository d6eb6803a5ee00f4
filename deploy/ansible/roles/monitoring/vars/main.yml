---
monitoring_server_targets: >-
  {{ groups[monitoring_map_server_group] | default([]) | wgmap.rollout.scrape_targets(hostvars, 'map_server_metrics') }}
monitoring_agent_targets: >-
  {{ groups[monitoring_agent_group] | default([]) | wgmap.rollout.scrape_targets(hostvars, 'agent_metrics') }}
monitoring_unscraped_servers: >-
  {{ groups[monitoring_map_server_group] | default([]) | difference(monitoring_server_targets | map(attribute='labels.instance')) }}
monitoring_unscraped_agents: >-
  {{ groups[monitoring_agent_group] | default([]) | difference(monitoring_agent_targets | map(attribute='labels.instance')) }}
monitoring_signature: "# Written by the role wgmap.rollout.monitoring."
