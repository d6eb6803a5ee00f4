---
# Revokes an agent for good: -e peer=NAME, and -e tenant=TENANT if several have that name. Ends
# when every server has applied it, or says which have not. A signed tenant's ledger records it.
- name: Set the common facts
  import_playbook: facts.yml

- name: Revoke
  hosts: map_servers
  become: true
  gather_facts: false
  any_errors_fatal: true
  max_fail_percentage: 0
  tasks:
    - name: Validate the peer's name
      ansible.builtin.assert:
        that: peer is defined
        fail_msg: "peer: say -e peer=NAME"
        quiet: true
      run_once: true

    - name: Revoke the peer
      ansible.builtin.include_role:
        name: wgmap.rollout.agent
        tasks_from: revoke
      vars:
        agent_revoked: "{{ peer | string }}"
        agent_revoked_tenant: "{{ tenant | default('') | string }}"
      run_once: true
