---
- name: Transfer leadership
  ansible.builtin.command:
    argv: [wgmap, server, transfer-leader]
  changed_when: true

- name: Wait for the new leader
  ansible.builtin.import_tasks: healthy.yml
