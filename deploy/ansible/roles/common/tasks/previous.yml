---
# All hosts of a play go back to the same release. Where they run different ones, as after a run that
# was broken off, nothing shows whether it was an upgrade or a rollback: the operator must say.
- name: Read the active and the previous release
  ansible.builtin.stat:
    path: "{{ common_root }}/{{ item }}"
  loop: [current, previous]
  register: common_links

- name: Record both releases
  ansible.builtin.set_fact:
    common_in_use: "{{ common_links.results[0].stat.lnk_source | default('') | basename }}"
    common_earlier: "{{ common_links.results[1].stat.lnk_source | default('') | basename }}"

- name: Stop if the release is ambiguous
  ansible.builtin.assert:
    that: common_wanted | default('') != '' or (common_used | length == 1 and common_before | length == 1)
    fail_msg: >-
      release: say -e release=VERSION; in use: {{ common_used | join(', ') }},
      before: {{ common_before | map('default', 'none', true) | join(', ') }}
    quiet: true
  vars:
    common_hosts: "{{ ansible_play_hosts | map('extract', hostvars) }}"
    common_used: "{{ common_hosts | map(attribute='common_in_use', default='') | unique }}"
    common_before: "{{ common_hosts | map(attribute='common_earlier', default='') | unique }}"

- name: Choose the release to roll back to
  ansible.builtin.set_fact:
    common_rollback_dir: "{{ common_root }}/releases/{{ common_wanted | default(common_earlier, true) }}"

- name: Look for the release to roll back to
  ansible.builtin.stat:
    path: "{{ common_rollback_dir }}/complete"
  register: common_rollback

- name: Fail if that release is not installed
  ansible.builtin.assert:
    that: common_rollback.stat.exists
    fail_msg: >-
      {{ inventory_hostname }} has no release {{ common_rollback_dir | basename }} to go back to:
      wgmap.rollout.upgrade with its wheelhouse brings it there
    quiet: true
