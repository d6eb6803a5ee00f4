---
# A second cluster would split the agents, so a server that does not answer counts as a possible member.
- name: Ask every server
  ansible.builtin.import_tasks: survey.yml
  run_once: true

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
        path: "{{ lookup('wgmap.rollout.operator_file', 'deployed.json') }}"
        state: absent
      delegate_to: localhost
      become: false
      when: inventory_hostname == map_server_founder and not map_server_restores | default(false)

    # Another control host's copy of the record lacks this time, and so no longer counts.
    - name: Begin the deployment record
      ansible.builtin.copy:
        dest: /etc/wgmap/deployed.json
        content: "{{ {'cluster': {'founded': now(utc=true).isoformat()}} | to_nice_json }}\n"
        mode: "0600"
      when: inventory_hostname == map_server_founder and not map_server_restores | default(false)
