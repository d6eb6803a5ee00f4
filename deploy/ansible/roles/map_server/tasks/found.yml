---
# A second cluster would split the agents. So every server of the inventory is asked, also those
# outside of --limit, and one that does not answer counts as a possible member. A run_once task ends
# the play for all hosts if a host was unreachable, unless errors are ignored as well.
- name: Look for the state of a cluster on every server
  ansible.builtin.stat:
    path: "{{ hostvars[item].map_server_state_dir | default('/var/lib/wgmap') }}/membership.json"
    get_checksum: false
  loop: "{{ groups[map_server_group] }}"
  delegate_to: "{{ item }}"
  run_once: true
  register: map_server_survey
  ignore_unreachable: true
  ignore_errors: true

- name: Found the cluster if no server is a member
  vars:
    map_server_answered: "{{ map_server_survey.results | selectattr('stat', 'defined') }}"
    map_server_silent: "{{ groups[map_server_group] | difference(map_server_answered | map(attribute='item')) }}"
  when: map_server_answered | selectattr('stat.exists') | length == 0
  block:
    - name: Refuse to found what may be a second cluster
      ansible.builtin.assert:
        that: map_server_silent | length == 0
        fail_msg: >-
          No cluster was founded, because {{ map_server_silent | sort | join(', ') }} did not answer and
          may have one. Make all servers reachable, or remove those that are lost from the inventory.
        quiet: true

    # The choice is made once: if the founder fails, the next host of the play must not found too.
    - name: Choose the founder
      ansible.builtin.set_fact:
        map_server_founder: "{{ ansible_play_hosts | first }}"
      run_once: true

    - name: Let systemd read the server's unit
      ansible.builtin.systemd_service:
        daemon_reload: true
      when: inventory_hostname == map_server_founder and not ansible_check_mode

    - name: Found the cluster on the first server
      ansible.builtin.command:
        argv: ["{{ common_bin }}/wgmap-server", init, --config, "{{ map_server_config }}"]
      changed_when: true
      when: inventory_hostname == map_server_founder
