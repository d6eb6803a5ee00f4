---
# These describe the package common_package on a machine that was inspected.
common_wanted: "{{ common_version | string | wgmap.rollout.package_version(common_machine.distribution) }}"
common_installed: "{{ common_machine.packages[common_package] | default('') }}"
common_file_name: "{{ common_package }}_{{ common_wanted }}_{{ common_machine.architecture }}.deb"
common_file: "{{ common_file_name | wgmap.rollout.package_file(common_packages) }}"
common_apt_name: >-
  {{ common_package ~ '=' ~ common_wanted if common_repository
     else '/var/cache/apt/archives/' ~ common_file_name }}

# What the packages only recommend, and this machine needs. systemd-resolved accepts settings from
# the agent's user only through polkit.
common_companions: >-
  {{ (['wireguard-tools', 'ca-certificates'] + common_further_packages | default([])
      + ([] if common_machine.has_wireguard else ['wireguard-go'])
      + (['polkitd'] if 'systemd-resolved' in common_machine.packages and common_package == 'wgmap-agent' else []))
     | reject('in', common_machine.packages) | list }}
