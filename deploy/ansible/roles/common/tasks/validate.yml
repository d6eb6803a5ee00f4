---
- name: Set the common facts
  ansible.builtin.import_tasks: facts.yml

- name: Validate the common variables
  ansible.builtin.assert:
    that: common_wrong | length == 0
    fail_msg: "{{ common_wrong | join('; ') }}"
    quiet: true
  vars:
    common_wrong: >-
      {{ {'common_overlay': common_overlay, 'common_control_prefix': common_control_prefix,
          'common_wheelhouse': common_wheelhouse, 'common_keep_releases': common_keep_releases}
         | wgmap.rollout.wrong_settings }}

- name: Look for the wheelhouse on the control host
  ansible.builtin.stat:
    path: "{{ common_wheelhouse }}"
    get_checksum: false
  delegate_to: localhost
  become: false
  run_once: true
  register: common_wheelhouse_file

- name: Validate that the wheelhouse is there
  ansible.builtin.assert:
    that: common_wheelhouse_file.stat.exists
    fail_msg: >-
      common_wheelhouse: there is no {{ common_wheelhouse }} on the control host;
      give the absolute path that `make wheelhouse` printed
    quiet: true
