---
# Compares the start time with the files, not with this run's changes: an earlier run may have
# written a change and then stopped, after an interruption or at an unhealthy cluster.
- name: Read the service's start time
  ansible.builtin.command:
    argv:
      - systemctl
      - show
      - --timestamp=unix
      - --property=ExecMainStartTimestamp
      - --value
      - "{{ common_service }}.service"
  register: common_started
  changed_when: false

- name: Read the modification times of the service's files
  ansible.builtin.stat:
    path: "{{ item }}"
    get_checksum: false
  loop: "{{ common_own_files + common_other_files | default([]) }}"
  vars:
    common_own_files:
      - "{{ common_config }}"
      - "/etc/systemd/system/{{ common_service }}.service"
      - "/etc/systemd/system/{{ common_service }}.service.d/10-hardening.conf"
  register: common_files

- name: Decide whether the service needs a restart
  ansible.builtin.set_fact:
    common_outdated: >-
      {{ common_files.results | map(attribute='stat.mtime', default=0) | max | int
         > common_started.stdout | regex_replace('[^0-9]', '') | int }}
