---
# Backs up every map server, because each backup holds only its own server's keys. Pass
# -e backup_dir=DIR (on the control host) and -e backup_encrypt_to=KEY (wg genkey | wg pubkey).
- name: Set the common facts
  import_playbook: facts.yml

- name: Back up
  hosts: map_servers
  become: true
  gather_facts: false
  vars:
    backup_file: /run/wgmap-backup/{{ inventory_hostname }}.wgmap
    # Ansible resolves a relative path against the playbook, which is inside the collection.
    backup_target: "{{ backup_dir | expanduser | realpath }}/{{ inventory_hostname }}.wgmap"
    backup_incoming: "{{ backup_target }}.new"
  tasks:
    - name: Validate the backup directory
      ansible.builtin.assert:
        that: backup_dir is defined
        fail_msg: "backup_dir: say where on the control host the backups go"
        quiet: true
      run_once: true

    # A forgotten option must not replace the only copy of the servers' keys.
    - name: Validate that the servers' keys are left out only on purpose
      ansible.builtin.assert:
        that: backup_encrypt_to is defined or backup_without_keys | default(false) | bool
        fail_msg: >-
          backup_encrypt_to is not set, so the servers' private keys would not be in these backups,
          and after the loss of all servers the agents would have to find the new ones, and some
          to join again. Set it, or confirm with -e backup_without_keys=true.
        quiet: true
      run_once: true

    - name: Create a temporary directory in memory
      ansible.builtin.file:
        path: "{{ backup_file | dirname }}"
        state: directory
        owner: root
        group: root
        mode: "0700"
      changed_when: false

    - name: Write the backup
      ansible.builtin.command:
        argv: >-
          {{ [common_bin ~ '/wgmap', 'backup', backup_file]
             + (['--encrypt-to', backup_encrypt_to] if backup_encrypt_to is defined else []) }}
      changed_when: true

    - name: Create a private directory
      ansible.builtin.command:
        argv: [mkdir, -p, -m, "700", "{{ backup_incoming }}"]
        creates: "{{ backup_incoming }}"
      delegate_to: localhost
      become: false

    - name: Fetch the backup to the control host
      ansible.builtin.fetch:
        src: "{{ backup_file }}"
        dest: "{{ backup_incoming }}/backup"
        flat: true

    - name: Remove the temporary files from the server
      ansible.builtin.file:
        path: "{{ backup_file | dirname }}"
        state: absent
      changed_when: false

    # The move is atomic, so the previous backup stays until the new backup is complete.
    - name: Move the backup into place with private permissions
      ansible.builtin.shell:
        cmd: chmod 600 "$NEW/backup" && mv "$NEW/backup" "$TARGET" && rmdir "$NEW"
      environment:
        NEW: "{{ backup_incoming }}"
        TARGET: "{{ backup_target }}"
      changed_when: true
      delegate_to: localhost
      become: false
