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
  features: [navigation.sections, navigation.top, toc.follow, search.highlight]
plugins: [search]
hooks: [scripts/mkdocs_hooks.py]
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
  - Start: [README.md, quickstart.md, concepts.md, glossary.md]
  - Evaluate: [comparison.md, limits.md, benchmarks.md, failure-modes.md, security.md, attacks.md, packet-filter.md]
  - Deploy: [requirements.md, firewalls.md, first-day.md, ansible.md, install.md, containers.md, packages.md, etcd.md]
  - Operate:
      - peers.md
      - enrolment.md
      - devices.md
      - wg-quick.md
      - shared-gateways.md
      - stock-routers.md
      - tenants.md
      - usage.md
      - access-rules.md
      - signing.md
      - routers.md
      - provisioning.md
      - servers.md
      - sign-in.md
      - backup.md
      - recovery.md
      - monitoring.md
      - runbooks.md
      - troubleshooting.md
  - Reference:
      - reference/cli.md
      - reference/configuration.md
      - reference/ansible.md
      - reference/api.md
      - reference/metrics.md
      - reference/nftables.md
      - CHANGELOG.md
  - Contribute: [CONTRIBUTING.md, architecture.md, protocol.md, replication.md, testing.md, chaos.md, test-results.md, SECURITY.md]
