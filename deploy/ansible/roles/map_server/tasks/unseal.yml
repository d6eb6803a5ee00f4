---
- name: Create an empty temporary directory in memory
  ansible.builtin.file:
    path: /run/wgmap-restore
    state: "{{ item }}"
    owner: root
    group: root
    mode: "0700"
  loop: [absent, directory]
  changed_when: false

- name: Take the keys out of the backup, and leave no other copy
  block:
    - name: Copy the backup and its decryption key
      ansible.builtin.copy:
        src: "{{ item.from }}"
        dest: "/run/wgmap-restore/{{ item.to }}"
        owner: root
        group: root
        mode: "0600"
      loop:
        - {from: "{{ map_server_backup }}", to: backup}
        - {from: "{{ map_server_backup_key }}", to: operator.key}
      no_log: true

    - name: Unseal the keys
      ansible.builtin.command:
        argv:
          - wgmap
          - restore
          - /run/wgmap-restore/backup
          - --decrypt-with
          - /run/wgmap-restore/operator.key
          - --keys-dir
          - /run/wgmap-restore/keys
      changed_when: true

    - name: Install the keys
      ansible.builtin.copy:
        src: "/run/wgmap-restore/keys/{{ map_server_name }}/{{ item }}"
        dest: "/var/lib/wgmap/{{ item }}"
        remote_src: true
        owner: wgmap-server
        group: wgmap-server
        mode: "0600"
      loop: [mesh.key, control.key]
      diff: false
      check_mode: "{{ map_server_has_state | default(false) }}"
      register: map_server_unsealed

    - name: Refuse a cluster that was founded with other keys
      ansible.builtin.assert:
        that: not (map_server_has_state | default(false) and map_server_unsealed is changed)
        fail_msg: >-
          {{ inventory_hostname }} runs with other keys than those of its backup, so no agent would
          come back. Run the playbook uninstall with --limit map_servers, and restore again.
        quiet: true
  always:
    - name: Remove the temporary directory
      ansible.builtin.file:
        path: /run/wgmap-restore
        state: absent
      changed_when: false
