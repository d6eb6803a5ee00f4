---
argument_specs:
  main:
    short_description: Prometheus with targets and alerts, and the dashboard.
    options:
      monitoring_map_server_group:
        type: str
        default: map_servers
        description: The inventory's group of the map servers.
      monitoring_agent_group:
        type: str
        default: agents
        description: The inventory's group of the agents.
      monitoring_install:
        type: bool
        default: true
        description: Whether the package is installed.
      monitoring_prometheus:
        type: bool
        default: true
        description: Whether the whole configuration of Prometheus is ours.
      monitoring_directory:
        type: path
        default: /etc/prometheus
        description: Where Prometheus' configuration is.
      monitoring_service:
        type: str
        default: prometheus.service
        description: The unit that is reloaded.
      monitoring_interval_s:
        type: int
        default: 15
        description: Seconds between two scrapes.
      monitoring_alertmanagers:
        type: list
        elements: str
        default: []
        description: Alertmanagers, ADDRESS:PORT.
      monitoring_alerting:
        type: bool
        default: true
        description: Fail if no Alertmanager is set, or a map server is not scraped.
      monitoring_dashboards:
        type: str
        default: ""
        description: Where Grafana looks for dashboards; empty, next to the rules.
