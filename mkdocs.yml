site_name: wgmap
site_description: On-demand, highly available control plane for WireGuard
docs_dir: docs
site_dir: build/site
strict: true
use_directory_urls: false
theme:
  name: material
  font: false  # nothing from outside
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: white
      accent: teal
      toggle: {icon: material/weather-night, name: Dark}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: black
      accent: teal
      toggle: {icon: material/weather-sunny, name: Light}
  features: [content.code.copy, navigation.tabs, navigation.top, toc.follow, search.highlight]
plugins:
  - search:
      separator: '[\s\-(),:]+'  # By default, a search for SSO does not match "(SSO)".
hooks: [scripts/mkdocs_hooks.py]
extra_css: [site.css]
markdown_extensions:
  - tables
  - admonition
  - toc: {permalink: true}
  - pymdownx.superfences
validation:
  nav: {omitted_files: warn, not_found: warn, absolute_links: warn}
  links: {not_found: warn, anchors: warn, absolute_links: warn, unrecognized_links: warn}
not_in_nav: adr/*  # architecture.md lists them
nav:
  - Start: [README.md, start/quickstart.md, start/concepts.md, start/limits.md, start/comparison.md]
  - Deploy:
      - deploy/requirements.md
      - deploy/first-day.md
      - deploy/ansible.md
      - deploy/install.md
      - deploy/upgrade.md
      - deploy/firewalls.md
      - deploy/containers.md
      - deploy/wg-quick.md
  - Customers:
      - customers/tenants.md
      - customers/import.md
      - customers/usage.md
      - customers/hosts.md
      - customers/devices.md
      - customers/mfa.md
      - customers/shared-gateways.md
      - customers/stock-routers.md
      - customers/site-to-site.md
      - customers/public-addresses.md
      - customers/handoff.md
      - customers/access-rules.md
      - customers/provisioning.md
  - Operate:
      - operate/servers.md
      - operate/sign-in.md
      - operate/backup.md
      - operate/recovery.md
      - operate/monitoring.md
      - operate/runbooks.md
      - operate/support-calls.md
      - operate/troubleshooting.md
      - operate/failure-modes.md
      - operate/security.md
  - Reference:
      - Command line: reference/cli.md
      - Configuration: reference/configuration.md
      - Ansible variables: reference/ansible.md
      - Admin API: reference/api.md
      - Metrics: reference/metrics.md
      - reference/quotas.md
      - reference/signing.md
      - reference/etcd.md
      - reference/packages.md
      - reference/glossary.md
      - CHANGELOG.md
  - Internals:
      - internals/architecture.md
      - internals/protocol.md
      - internals/replication.md
      - internals/packet-filter.md
      - internals/attacks.md
      - internals/benchmarks.md
      - internals/testing.md
      - internals/chaos.md
      - CONTRIBUTING.md
      - SECURITY.md
