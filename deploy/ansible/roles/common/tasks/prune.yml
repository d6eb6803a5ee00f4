---
- name: List the releases
  ansible.builtin.find:
    paths: "{{ common_root }}/releases"
    file_type: directory
  register: common_releases

- name: Read the active and the previous release
  ansible.builtin.stat:
    path: "{{ common_root }}/{{ item }}"
  loop: [current, previous]
  register: common_kept

- name: Remove the oldest releases, except these two
  ansible.builtin.file:
    path: "{{ item }}"
    state: absent
  loop: >-
    {{ ((common_releases.files | sort(attribute='mtime', reverse=true)
         | map(attribute='path'))[common_keep_releases:])
       | reject('in', common_kept.results | map(attribute='stat.lnk_source', default='')) }}
