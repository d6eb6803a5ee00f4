---
common_programs: [wgmap, wgmap-server, wgmap-agent]
# The links below /usr/local, and their targets inside a release.
common_shown: >-
  {{ common_programs | map('regex_replace', '^', 'bin/')
     + common_programs | map('regex_replace', '^', 'share/bash-completion/completions/')
     + common_programs | map('regex_replace', '^', 'share/zsh/site-functions/_')
     + ['share/fish/vendor_completions.d/'] | product(common_programs, ['.fish']) | map('join')
     + ['share/man/man8/'] | product(common_programs, ['.8']) | map('join') }}

# A release is installed inside this unit.
common_install_unit: wgmap-install.service

# The units of wireguard-go create their sockets as members of this group.
common_socket_group: wgmap-wg

# The tables of nftables that each daemon writes itself, as a regular expression for their names.
# The agent's are named after its TUN device.
common_daemon_tables:
  wgmap-server: wgmap_(control|ports)$
  wgmap-agent: wgmap_(?!(control|ports)$)

common_packages:
  - iproute2
  - netbase  # nft looks the names of protocols up in its /etc/protocols.
  - nftables
  - python3-venv
  - wireguard-tools
