---
# Backs up every map server, because each backup holds only its own server's keys. The backups go to
# .wgmap/backups/ beside the inventory, or to -e backup_dir=DIR. They are encrypted like the servers'
# daily ones, or to -e backup_encrypt_to=KEY (wg genkey | wg pubkey).
- name: Set the common facts
  import_playbook: facts.yml

- name: Back up
  hosts: all:!ungrouped
  become: true
  gather_facts: false
  tasks:
    - name: Select the map servers
      ansible.builtin.meta: end_host
      when: "'map_servers' not in group_names"
      tags: [always]

    - name: Work on the map servers
      when: "'map_servers' in group_names"
      block:
        - name: Fetch a backup
          ansible.builtin.import_role:
            name: wgmap.rollout.map_server
            tasks_from: backup
