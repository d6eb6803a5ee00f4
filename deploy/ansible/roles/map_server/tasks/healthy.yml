---
- name: Check the cluster's health
  vars:
    map_server_trouble: >-
      {{ map_server_status.stdout | wgmap.rollout.trouble(map_server_unreachable, map_server_expected_releases) }}
  block:
    - name: Wait until the cluster has a leader and every server has caught up
      ansible.builtin.command:
        argv: [wgmap, --json, status]
      register: map_server_status
      changed_when: false
      check_mode: false
      failed_when: map_server_trouble | length > 0
      until: map_server_trouble | length == 0
      retries: "{{ map_server_ready_timeout_s }}"
      delay: 1
  rescue:
    - name: Fail with the cause and the next step
      ansible.builtin.fail:
        msg: >-
          {{ inventory_hostname }} says that
          {{ map_server_trouble | join('; ') }}.
          Nothing more is touched; `wgmap status` and `journalctl -u wgmap-server` on the servers
          tell more, and the same command continues from here when that is fixed.

- name: Record the server's role and running release
  ansible.builtin.set_fact:
    # On etcd the leader only does housekeeping, so its restart needs no leadership transfer.
    map_server_leads: >-
      {{ map_server_etcd_endpoints | length == 0
         and (map_server_status.stdout | from_json).leader == map_server_name
         and (map_server_status.stdout | from_json).servers | length > 1 }}
    map_server_runs: >-
      {{ (map_server_status.stdout | from_json).servers
         | selectattr('name', 'equalto', map_server_name) | map(attribute='version') | first | default('', true) }}
