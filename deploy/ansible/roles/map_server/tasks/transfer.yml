---
- name: Transfer leadership
  ansible.builtin.command:
    argv: ["{{ common_bin }}/wgmap", server, transfer-leader]
  changed_when: true
  when: map_server_leads

- name: Wait for the new leader
  ansible.builtin.import_tasks: healthy.yml
