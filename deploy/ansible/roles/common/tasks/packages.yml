---
- name: List the packages that are installed
  ansible.builtin.command:
    argv: [dpkg-query, -W, -f, "${Package} ${db:Status-Status}\n"]
  register: common_dpkg
  changed_when: false
  check_mode: false

# systemd-resolved accepts settings from the agent's user only through polkit.
- name: Find the missing packages
  ansible.builtin.set_fact:
    common_missing: >-
      {{ (common_packages + (['wireguard-go'] if common_userspace else [])
          + (['polkitd'] if 'systemd-resolved installed' in common_dpkg.stdout_lines else []))
         | map('regex_replace', '$', ' installed') | reject('in', common_dpkg.stdout_lines)
         | map('split') | map('first') | list }}

- name: Install the missing packages
  ansible.builtin.apt:
    name: "{{ common_missing }}"
    state: present
    install_recommends: false
    update_cache: true
    cache_valid_time: 3600
  when: common_missing | length > 0
