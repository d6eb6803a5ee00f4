---
galaxy_info:
  role_name: monitoring
  author: The wgmap developers
  description: Prometheus scrapes map servers and agents, alerts, and a dashboard for Grafana
  license: Apache-2.0
  min_ansible_version: "2.19"
  platforms:
    - name: Debian
      versions: [bookworm, trixie]
    - name: Ubuntu
      versions: [noble, resolute]
dependencies: []
