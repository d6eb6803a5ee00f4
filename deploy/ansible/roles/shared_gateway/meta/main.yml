---
galaxy_info:
  role_name: shared_gateway
  author: The wgmap developers
  description: A machine of a pair of gateways for all tenants
  license: Apache-2.0
  min_ansible_version: "2.19"
  platforms:
    - name: Debian
      versions: [bookworm, trixie]
    - name: Ubuntu
      versions: [noble, resolute]
dependencies: []
