---
# The version of the package common_package on a machine that was inspected.
common_installed: "{{ common_machine.packages[common_package] | default('') }}"
common_fetch_tasks: "{{ 'fetch_repository.yml' if common_repository else 'fetch_file.yml' }}"

# What the packages only recommend, and this machine needs. systemd-resolved accepts settings from
# the agent's user only through polkit.
common_companions: >-
  {{ (['wireguard-tools', 'ca-certificates'] + common_further_packages | default([])
      + ([] if common_machine.has_wireguard else ['wireguard-go'])
      + (['polkitd'] if 'systemd-resolved' in common_machine.packages and common_package == 'wgmap-agent' else []))
     | reject('in', common_machine.packages) | list }}
