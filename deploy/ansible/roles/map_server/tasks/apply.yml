---
- name: Wait until the cluster is healthy before the restart
  ansible.builtin.import_tasks: healthy.yml

- name: Transfer leadership
  ansible.builtin.include_tasks: transfer.yml

- name: Restart the server with the change
  ansible.builtin.include_role:
    name: wgmap.rollout.common
    tasks_from: restart
  vars:
    common_service: wgmap-server

- name: Wait until the cluster is healthy again
  ansible.builtin.import_tasks: healthy.yml
