---
- name: Wait until the cluster is healthy before the restart
  ansible.builtin.import_tasks: healthy.yml

- name: Hand the leadership over
  ansible.builtin.include_tasks: transfer.yml
  when: map_server_leads

- name: Restart the server with the change
  wgmap.rollout.unit:
    name: wgmap-server
    state: restarted

- name: Wait until the cluster is healthy again
  ansible.builtin.import_tasks: healthy.yml
