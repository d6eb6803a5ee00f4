---
# Purges common_package with its state and keys, and removes the firewall's rules for common_unit.
- name: Close the firewall
  wgmap.rollout.firewall:
    owner: "{{ common_unit }}"
    rules: []
  when: common_firewall | bool

- name: Purge the package
  wgmap.rollout.packages:
    names: ["{{ common_package }}"]
    state: purged

- name: Look for the other package
  wgmap.rollout.machine:
  register: common_remains

- name: Remove the repository with the last package
  ansible.builtin.file:
    path: "{{ item }}"
    state: absent
  loop: [/etc/apt/sources.list.d/wgmap.list, /etc/apt/keyrings/wgmap.asc]
  when: common_remains.packages | select('match', 'wgmap-') | list == []
