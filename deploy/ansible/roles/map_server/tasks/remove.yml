---
# Everything runs on other servers, because this one may be dead.
- name: Find a server that can remove this one
  ansible.builtin.include_tasks: contact.yml

- name: Remove the server from the cluster
  ansible.builtin.command:
    argv: [wgmap, server, remove, "{{ map_server_name }}"]
  delegate_to: "{{ map_server_contact.host }}"
  changed_when: true
  when: map_server_name in map_server_contact.servers
