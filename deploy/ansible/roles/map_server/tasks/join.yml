---
- name: Check whether the server is a member
  ansible.builtin.import_tasks: member.yml

- name: Let an empty server join
  when: not map_server_membership.stat.exists and not ansible_check_mode
  block:
    - name: Find a server that can invite
      ansible.builtin.include_tasks: contact.yml

    # The inventory may point at the wrong machine, so only an operator's word replaces a server.
    - name: Refuse a name that the cluster has already
      ansible.builtin.assert:
        that: map_server_name not in map_server_contact.servers
        fail_msg: >-
          The cluster has a server {{ map_server_name }}, but {{ inventory_hostname }} is empty. If that
          server is lost, run wgmap.rollout.replace_server -e server={{ inventory_hostname }}
        quiet: true

    - name: Let systemd read the server's unit
      ansible.builtin.systemd_service:
        daemon_reload: true

    - name: Invite the server, and join
      block:
        - name: Create an invitation for the server
          ansible.builtin.command:
            argv: ["{{ common_bin }}/wgmap", server, invite, "{{ map_server_name }}"]
          # Ansible evaluates this also when it skips the task, and a member has no contact.
          delegate_to: "{{ map_server_contact.host | default(inventory_hostname) }}"
          register: map_server_invitation
          changed_when: true
          no_log: true

        - name: Join with the invitation, and wait until the server answers
          ansible.builtin.command:
            argv: ["{{ common_bin }}/wgmap-server", join, --config, "{{ map_server_config }}"]
            stdin: "{{ map_server_invitation.stdout }}"
          register: map_server_joined
          changed_when: true
          no_log: true
      rescue:
        # no_log hides the whole result. Standard error never contains the invitation.
        - name: Report why the server did not join
          ansible.builtin.fail:
            msg: >-
              {{ inventory_hostname }} did not join:
              {{ map_server_result.stderr | default('') or map_server_result.msg | default('') }}
          vars:
            map_server_result: "{{ map_server_joined | default(map_server_invitation) }}"
