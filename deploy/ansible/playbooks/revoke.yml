---
# Revokes an agent for good: -e peer=NAME, and -e tenant=TENANT if several have that name. Ends
# when every server has applied it, or says which have not.
- name: Set the common facts
  import_playbook: facts.yml

- name: Revoke
  hosts: map_servers
  become: true
  gather_facts: false
  tasks:
    - name: Validate the peer's name
      ansible.builtin.assert:
        that: peer is defined
        fail_msg: "peer: say -e peer=NAME"
        quiet: true
      run_once: true

    - name: Find a server that answers
      ansible.builtin.include_role:
        name: wgmap.rollout.agent
        tasks_from: servers
      run_once: true

    - name: Revoke the peer on that server
      ansible.builtin.command:
        argv: >-
          {{ [common_bin ~ '/wgmap', 'peer', 'revoke', peer | string, '--yes']
             + (['--tenant=' ~ tenant] if tenant is defined else []) }}
      delegate_to: "{{ agent_answers[0].item }}"
      run_once: true
      register: revoke_outcome
      changed_when: true
      failed_when: revoke_outcome.rc not in [0, 3]

    - name: Show the result
      ansible.builtin.debug:
        msg: "{{ (revoke_outcome.stdout_lines + revoke_outcome.stderr_lines) | join('; ') }}"
      run_once: true
