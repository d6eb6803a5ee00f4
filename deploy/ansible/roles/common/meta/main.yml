---
galaxy_info:
  role_name: common
  author: The wgmap developers
  description: What map servers and agents have in common, a release of wgmap and a WireGuard
  license: Apache-2.0
  min_ansible_version: "2.19"
  platforms:
    - name: Debian
      versions: [bookworm, trixie]
    - name: Ubuntu
      versions: [noble, resolute]
dependencies: []
