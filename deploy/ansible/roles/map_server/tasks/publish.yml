---
# Only members count: an empty machine under a server's name must not get the gateways' tokens.
- name: Record the API's certificate
  ansible.builtin.set_fact:
    map_server_certificate: "{{ (map_server_opened.stdout | from_json).certificate }}"
  when: map_server_is_member | default(false) and map_server_opened.stdout is defined

- name: Keep the certificates beside the inventory, for the API's clients
  ansible.builtin.copy:
    dest: "{{ map_server_bundle }}"
    content: >-
      {{ groups[map_server_group] | wgmap.rollout.certificates(
           hostvars, lookup('ansible.builtin.file', map_server_bundle) if map_server_bundle is file else '') }}
    mode: "0644"
  vars:
    map_server_bundle: "{{ inventory_dir }}/api.crt"
  delegate_to: localhost
  become: false
  run_once: true
