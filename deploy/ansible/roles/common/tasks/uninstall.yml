---
# Purges common_package with its state and keys, and removes common_files and the rules of
# common_unit in the firewall.
- name: Close the firewall
  wgmap.rollout.firewall:
    owner: "{{ common_unit }}"
    rules: []
  when: common_firewall | bool

- name: Remove the files of the deployment
  ansible.builtin.file:
    path: /etc/wgmap/{{ item }}
    state: absent
  loop: "{{ common_files }}"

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
