---
# Prometheus scrapes the hosts of these groups whose map_server_metrics or agent_metrics is ADDRESS:PORT.
# Map servers have such an address by default, and agents do not.
monitoring_map_server_group: map_servers
monitoring_agent_group: agents

# false: the package is left to others.
monitoring_install: true

# false: Prometheus is there already and has its own configuration, into which ours is included by
# hand; then only our files are written.
monitoring_prometheus: true
monitoring_directory: /etc/prometheus
monitoring_service: prometheus.service
monitoring_interval_s: 15
monitoring_alertmanagers: []

# false: the play accepts a setup in which a fault would alert nobody.
monitoring_alerting: true

# Where Grafana looks for dashboards; empty: it is put next to the rules.
monitoring_dashboards: ""
