---
# Each host has its own invitation, so it can only get the name and settings of the inventory.
- name: Let a new or reinstalled host join
  vars:
    agent_changed_tenant: "{{ agent_tenant }}"
    agent_invite: "{{ agent_wgmap + ['invite', agent_name] + agent_todo.invitations[agent_path] }}"
    # After a join that has failed, the ledger of a signed tenant still has the host's name.
    agent_was_invited: >-
      {{ agent_signs and '--replace' not in agent_todo.invitations[agent_path]
         and 'for an earlier invitation' in agent_first_invitation.stderr | default('') }}
    agent_invitation: >-
      {{ agent_next_invitation if agent_next_invitation.rc is defined else agent_first_invitation }}
  block:
    - name: Create an invitation
      ansible.builtin.command:
        argv: "{{ agent_invite }}"
      delegate_to: "{{ agent_writer }}"
      become: "{{ not agent_signs }}"
      throttle: 8  # sshd allows 10 sessions on a connection
      register: agent_first_invitation
      changed_when: true
      failed_when: agent_first_invitation.rc != 0 and not agent_was_invited
      no_log: true

    - name: Delete the host's earlier invitation from the ledger
      ansible.builtin.command:
        argv: "{{ agent_wgmap + ['peer', 'delete', agent_name, '--yes', '--tenant=' ~ agent_tenant] }}"
      delegate_to: localhost
      become: false
      changed_when: true
      when: agent_was_invited

    - name: Create the invitation again
      ansible.builtin.command:
        argv: "{{ agent_invite }}"
      delegate_to: localhost
      become: false
      register: agent_next_invitation
      changed_when: true
      no_log: true
      when: agent_was_invited

    - name: Join with the invitation
      ansible.builtin.command:
        argv: [wgmap-agent, join, --json]
        stdin: "{{ agent_invitation.stdout }}"
      register: agent_joined
      changed_when: true
      failed_when: agent_joined.rc != 0 or (agent_joined.stdout | from_json).name != agent_name
      ignore_unreachable: true  # The host may have joined, which deploy.yml must still record.
      no_log: true
  rescue:
    # no_log hides the whole result. Standard error never contains the invitation.
    - name: Report why the host did not join
      ansible.builtin.fail:
        msg: >-
          {{ inventory_hostname }} did not join as {{ agent_name }}:
          {{ agent_result.stderr | default('') or agent_result.msg | default('')
             or 'it has joined under another name; restore agent_name, or run wgmap-agent join --new' }}
          {{ '(in the inventory: agent_local_networks, with these networks or as an empty list)'
             if '--no-local-networks' in agent_result.stderr | default('') else '' }}
      vars:
        agent_result: "{{ agent_joined | default(agent_invitation) }}"
