---
- name: Inspect the machine  # noqa: var-naming[no-role-prefix]
  wgmap.rollout.machine:
  register: common_machine

- name: Check the key for the backups
  ansible.builtin.import_tasks: backup_key.yml
  when: backup_encrypt_to is not defined

- name: Back up
  vars:
    map_server_recipient: "{{ backup_encrypt_to | default(map_server_backup_public_key) }}"
    map_server_staged: /run/wgmap-backup/backup
    # Ansible resolves a relative path against the playbook, which is inside the collection.
    map_server_directory: >-
      {{ lookup('wgmap.rollout.operator_file', backup_dir | expanduser | realpath if backup_dir is defined else 'backups') }}
    map_server_target: "{{ map_server_directory }}/{{ inventory_hostname }}.wgmap"
    map_server_incoming: "{{ map_server_target }}.new"
  block:
    # A missing key must not replace the only copy of the servers' keys.
    - name: Validate that the servers' keys are left out only on purpose
      ansible.builtin.assert:
        that: map_server_recipient != '' or backup_without_keys | default(false) | bool
        fail_msg: >-
          backup_encrypt_to is not set and there is no {{ map_server_backup_key_file }}, so the servers'
          private keys would not be in these backups. After the loss of all servers the agents would have
          to find the new ones, and some to join again. Set it, or confirm with -e backup_without_keys=true.
        quiet: true

    - name: Write the backup, into a directory in memory
      ansible.builtin.shell:
        cmd: >-
          install -d -m 700 {{ map_server_staged | dirname }} && wgmap backup {{ map_server_staged }}
          {{ '--encrypt-to=' ~ map_server_recipient | quote if map_server_recipient else '' }}
      changed_when: true

    - name: Prepare the directory
      ansible.builtin.import_tasks: ../../common/tasks/hide.yml
      vars:
        common_written_file: "{{ map_server_directory }}"

    - name: Create a private directory
      ansible.builtin.command:
        argv: [mkdir, -p, -m, "700", "{{ map_server_incoming }}"]
        creates: "{{ map_server_incoming }}"
      delegate_to: localhost
      become: false

    - name: Fetch the backup to the control host
      ansible.builtin.fetch:
        src: "{{ map_server_staged }}"
        dest: "{{ map_server_incoming }}/backup"
        flat: true
      no_log: true  # -vvv would print it, and a backup without encryption has secrets.

    # The move is atomic, so the previous backup stays until the new backup is complete.
    - name: Move the backup into place with private permissions
      ansible.builtin.shell:
        cmd: chmod 600 "$NEW/backup" && mv "$NEW/backup" "$TARGET" && rmdir "$NEW"
      environment:
        NEW: "{{ map_server_incoming }}"
        TARGET: "{{ map_server_target }}"
      changed_when: true
      delegate_to: localhost
      become: false
  always:
    - name: Remove the temporary files from the server
      ansible.builtin.file:
        path: "{{ map_server_staged | dirname }}"
        state: absent
      changed_when: false
