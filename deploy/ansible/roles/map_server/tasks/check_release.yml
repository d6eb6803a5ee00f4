---
# A server that refuses its file does not start. The key may also have been set on the machine.
- name: Refuse a release that does not know the server's settings
  ansible.builtin.assert:
    that: common_version is not match('0[.]3[.]') or common_machine.server.settings.server.responders is undefined
    fail_msg: >-
      map_server_responders: /etc/wgmap/server.toml of {{ inventory_hostname }} has server.responders, which
      release {{ common_version }} refuses. Remove the variable, and deploy with the installed release or delete
      the key from that file. Then roll back.
    quiet: true
