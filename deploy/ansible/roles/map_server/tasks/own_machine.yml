---
# A mistyped address must not cost another server its configuration or its state.
- name: Read the name of the server on this machine
  ansible.builtin.command:
    argv: [sed, -n, '/^\[server\]/,/^$/ s/^name = "\(.*\)"$/\1/p', "{{ map_server_config }}"]
  register: map_server_name_in_use
  changed_when: false
  failed_when: false  # An empty machine has no such file.
  check_mode: false

- name: Refuse the machine of another server
  ansible.builtin.assert:
    that: map_server_name_in_use.stdout | default('') in ['', map_server_name]
    fail_msg: >-
      ansible_host: the machine of {{ inventory_hostname }} has the server
      {{ map_server_name_in_use.stdout | default('') }}, not {{ map_server_name }}. Correct the inventory,
      or uninstall that server first.
    quiet: true
