---
# Revokes the peer agent_revoked. agent_revoked_tenant may be empty.
- name: Find the signing directories of the inventory
  ansible.builtin.set_fact:
    agent_todo:
      trust_dirs: >-
        {{ dict(agent_signed_hosts | map(attribute='agent_tenant', default='default')
                | zip(agent_signed_hosts | map(attribute='agent_trust_dir')))
           | combine({agent_revoked_tenant: agent_trust_dir} if agent_trust_dir else {}) }}
  vars:
    agent_signed_hosts: >-
      {{ groups.agents | default([]) | map('extract', hostvars)
         | selectattr('agent_trust_dir', 'defined') | selectattr('agent_trust_dir') }}

- name: Validate that no server chooses the tenant
  ansible.builtin.assert:
    that: agent_revoked_tenant | length > 0 or agent_todo.trust_dirs | length == 0
    fail_msg: "tenant: the inventory has a signed tenant, so say -e tenant=TENANT"
    quiet: true

- name: Revoke the peer
  vars:
    agent_changed_tenant: "{{ agent_revoked_tenant }}"
    agent_checked_dirs: ["{{ agent_todo.trust_dirs[agent_revoked_tenant] }}"]
  block:
    # The ledger must record the revocation even if a server does not answer.
    - name: Check the control host, or find a server that answers
      ansible.builtin.include_tasks: "{{ 'signer.yml' if agent_signs else 'servers.yml' }}"

    - name: Run the revocation
      ansible.builtin.command:
        argv: >-
          {{ agent_wgmap + ['peer', 'revoke', agent_revoked, '--yes']
             + (['--tenant=' ~ agent_revoked_tenant] if agent_revoked_tenant else []) }}
      delegate_to: "{{ agent_writer }}"
      become: "{{ not agent_signs }}"
      register: agent_revocation
      changed_when: true
      failed_when: agent_revocation.rc not in [0, 3]

- name: Show the result
  ansible.builtin.debug:
    msg: "{{ (agent_revocation.stdout_lines + agent_revocation.stderr_lines) | join('; ') }}"
