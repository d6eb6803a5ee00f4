---
- name: Find a server that can invite
  ansible.builtin.import_tasks: contact.yml

# The inventory may point at the wrong machine, so a server is replaced only on explicit request.
- name: Refuse a name that the cluster has already
  ansible.builtin.assert:
    that: map_server_name not in map_server_contact.servers
    fail_msg: >-
      The cluster has a server {{ map_server_name }}, but {{ inventory_hostname }} is empty. If that
      server is lost, run wgmap.rollout.replace_server -e server={{ inventory_hostname }}
    quiet: true

- name: Invite the server, and join
  block:
    - name: Create an invitation for the server
      ansible.builtin.command:
        argv: [wgmap, server, invite, "{{ map_server_name }}"]
      delegate_to: "{{ map_server_contact.host }}"
      register: map_server_invitation
      changed_when: true
      no_log: true

    - name: Join with the invitation, and wait until the server answers
      ansible.builtin.command:
        argv: [wgmap-server, join]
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

- name: Record that the server is a member
  ansible.builtin.set_fact:
    map_server_is_member: true
