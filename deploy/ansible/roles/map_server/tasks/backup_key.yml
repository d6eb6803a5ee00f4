---
# `make ansible` in another clone generates another key, of which the operator has no safe copy.
- name: Check the key for the backups
  when: map_server_backups_encrypt_to == ''
  block:
    - name: Ask the other servers, if this one has no such key
      ansible.builtin.include_tasks: survey.yml
      when: common_machine.server.settings.backup.encrypt_to is not defined

    - name: Refuse to choose among the members' keys
      ansible.builtin.fail:
        msg: >-
          map_server_backups_encrypt_to: the servers encrypt their backups to different keys, and
          {{ map_server_backup_key_file }} is missing. Put the right file there, or set this variable
      when: map_server_backup_keys_in_use | length > 1 and map_server_backup_key_file is not file

    - name: Refuse another key for the backups
      ansible.builtin.fail:
        msg: >-
          map_server_backups_encrypt_to: the cluster encrypts its backups to another key than
          {{ map_server_backup_key_file }}. Put the right file there, or change the key with -e common_overwrite=true
      when:
        - not common_overwrite | bool
        - map_server_backup_keys_in_use not in [[], [map_server_backup_public_key]]
