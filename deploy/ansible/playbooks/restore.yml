---
# After the loss of all map servers: -e backup_dir=DIR, as backup.yml wrote it. Encrypted backups need
# -e backup_key=FILE (the private half of backup_encrypt_to); the servers get their old keys and agents
# come back by themselves. With -e backup_revoked=FILE (one [TENANT/]NAME a line) peers that were
# revoked after the backup stay revoked. On etcd, map_server_etcd_prefix must be unused.
- name: Validate the inventory
  import_playbook: validate.yml

- name: Refuse servers that are not empty
  hosts: map_servers
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Validate the backup directory
      ansible.builtin.assert:
        that: backup_dir is defined
        fail_msg: "backup_dir: say where on the control host the backups are"
        quiet: true
      run_once: true

    - name: Look for state
      ansible.builtin.stat:
        path: "{{ map_server_state_dir | default('/var/lib/wgmap') }}/membership.json"
      register: restore_state

    - name: Inspect the existing state
      ansible.builtin.command:
        argv: ["{{ common_bin }}/wgmap", --json, status]
      register: restore_asked
      changed_when: false
      failed_when: false
      check_mode: false
      when: restore_state.stat.exists

    # An interrupted run leaves an empty or half-restored cluster, whose restore may continue.
    - name: Refuse a server that has state
      ansible.builtin.assert:
        that: >-
          not restore_state.stat.exists or restore_asked.rc == 0
          and (restore_found.restoring or restore_found.peers + restore_found.revoked == 0)
        fail_msg: >-
          {{ inventory_hostname }} has the state of a cluster. A restore is for the loss of all
          servers; where the cluster still works, replace_server loses nothing. If an interrupted run has
          restored the backup, deploy adds the other servers. Delete a dead cluster with uninstall.
        quiet: true
      vars:
        restore_found: "{{ restore_asked.stdout | from_json }}"

- name: Install the servers with their keys
  hosts: map_servers
  become: true
  gather_facts: false
  any_errors_fatal: true
  roles:
    - role: wgmap.rollout.common
    - role: wgmap.rollout.map_server
  tasks:
    - name: Take the keys out of the backup
      ansible.builtin.include_role:
        name: wgmap.rollout.map_server
        tasks_from: unseal
      vars:
        map_server_backup: "{{ backup_dir | expanduser | realpath }}/{{ inventory_hostname }}.wgmap"
        map_server_backup_key: "{{ backup_key | expanduser | realpath }}"
        map_server_has_state: "{{ restore_state.stat.exists }}"
      when: backup_key is defined and not ansible_check_mode

- name: Found a new cluster
  hosts: map_servers
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Found a cluster if there is none
      ansible.builtin.include_role:
        name: wgmap.rollout.map_server
        tasks_from: found

    - name: Start and wait for the cluster
      ansible.builtin.include_role:
        name: wgmap.rollout.map_server
        tasks_from: start

- name: Restore the backup
  hosts: map_servers[0]
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    # The file of a server that was down during the last backups is older than the others.
    - name: Find the backups
      ansible.builtin.find:
        paths: "{{ backup_dir | expanduser | realpath }}"
        patterns: "{{ groups.map_servers | product(['.wgmap']) | map('join') }}"
      delegate_to: localhost
      become: false
      register: restore_files
      failed_when: restore_files.matched == 0

    - name: Choose the newest backup
      ansible.builtin.set_fact:
        restore_newest: "{{ (restore_files.files | max(attribute='mtime')).path }}"

    - name: Restore the newest, {{ restore_newest | basename }}
      ansible.builtin.include_role:
        name: wgmap.rollout.map_server
        tasks_from: restore
      vars:
        map_server_backup: "{{ restore_newest }}"
        map_server_backup_key: "{{ backup_key | expanduser | realpath if backup_key is defined else '' }}"
        map_server_revoked: "{{ backup_revoked | expanduser | realpath if backup_revoked is defined else '' }}"
      when: not ansible_check_mode

- name: Let the other servers join
  import_playbook: servers.yml
