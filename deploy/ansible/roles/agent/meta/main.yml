---
galaxy_info:
  role_name: agent
  author: The wgmap developers
  description: The agent of wgmap, its keys, configuration and units
  license: Apache-2.0
  min_ansible_version: "2.19"
  platforms:
    - name: Debian
      versions: [bookworm, trixie]
    - name: Ubuntu
      versions: [noble, resolute]
dependencies: []
