---
# A second cluster would split the agents. So every server of the inventory is asked, also those
# outside of --limit, and one that does not answer counts as a possible member. A run_once task ends
# the play for all hosts if a host was unreachable, unless errors are ignored as well.
- name: Look for the state of a cluster on every server
  wgmap.rollout.machine:
  loop: "{{ groups[map_server_group] }}"
  delegate_to: "{{ item }}"
  run_once: true
  register: map_server_survey
  ignore_unreachable: true
  ignore_errors: true

- name: Found the cluster if no server is a member
  vars:
    map_server_answered: "{{ map_server_survey.results | selectattr('server', 'defined') }}"
    map_server_silent: "{{ groups[map_server_group] | difference(map_server_answered | map(attribute='item')) }}"
  when: map_server_answered | selectattr('server.is_member') | length == 0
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

    - name: Found the cluster on the first server
      ansible.builtin.command:
        argv: [wgmap-server, init]
      changed_when: true
      when: inventory_hostname == map_server_founder

    - name: Record that the founder is a member
      ansible.builtin.set_fact:
        map_server_is_member: true
      when: inventory_hostname == map_server_founder and not ansible_check_mode

    - name: Forget what was deployed in a former cluster
      ansible.builtin.file:
        path: "{{ inventory_dir }}/deployed.json"
        state: absent
      delegate_to: localhost
      become: false
      when: inventory_hostname == map_server_founder and not map_server_restores | default(false)
