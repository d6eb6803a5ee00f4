---
# Checks agent_group_key_file against the cluster, and makes it for a gateway that has no key yet.
# agent_key_owner has the gateway's `kind` and `name`, the key's `field` in the list of that kind,
# and whether the key `can_change`. A group also has a `tenant`.
# The key is generated and kept on the control host, so that a compromised member cannot choose it.
- name: Find a map server that answers
  ansible.builtin.import_tasks: servers.yml

- name: List the keys of the shared gateways
  ansible.builtin.command:
    argv: [wgmap, --json, gateway, list]
  delegate_to: "{{ agent_enroller }}"
  run_once: true
  register: agent_key_gateways
  changed_when: false
  check_mode: false
  when: agent_key_owner.kind == 'gateway' and agent_answers | length > 0

# The next task runs once for all hosts, and sees the others' facts but not their role variables.
- name: Name the group's tenant
  ansible.builtin.set_fact:
    agent_key_tenant: "{{ agent_key_owner.tenant }}"
  when: agent_key_owner.kind == 'group'

- name: List the keys of the groups in these tenants
  wgmap.rollout.tenants:
    names: >-
      {{ ansible_play_hosts | map('extract', hostvars) | selectattr('agent_key_tenant', 'defined')
         | map(attribute='agent_key_tenant') | list }}
    lists: [groups]
  delegate_to: "{{ agent_enroller }}"
  run_once: true
  register: agent_key_groups
  when: agent_key_owner.kind == 'group' and agent_answers | length > 0

- name: Provide the key that the cluster knows, or a first one
  vars:
    agent_key_owners: "{{ agent_key_gateways.stdout | default(agent_key_groups.groups) | default('[]') }}"
    agent_known_key: "{{ agent_key_owners | wgmap.rollout.known_key(agent_key_owner) }}"
  block:
    - name: Stop if the key's file is missing
      ansible.builtin.fail:
        msg: >-
          {{ agent_group_key_file }} is missing, and the {{ agent_key_owner.kind }} {{ agent_key_owner.name }} has
          the public key {{ agent_known_key }}; copy the file from the workstation that deployed it
      when: agent_known_key != '' and agent_group_key_file is not file

    - name: Prepare the key's directory
      ansible.builtin.import_tasks: ../../common/tasks/hide.yml
      vars:
        common_written_file: "{{ lookup('wgmap.rollout.operator_file', agent_group_key_file) }}"

    - name: Make the gateway key, unless it exists
      ansible.builtin.copy:
        content: "{{ '' | wgmap.rollout.new_private_key }}"
        dest: "{{ agent_group_key_file }}"
        mode: "0600"
        force: false
      delegate_to: localhost
      become: false
      throttle: 1  # The first member makes it, and the others find it.
      diff: false
      no_log: true

    # With --check, a first key has not been made.
    - name: Derive the public gateway key
      ansible.builtin.set_fact:
        agent_group_public_key: >-
          {{ lookup('ansible.builtin.file', agent_group_key_file) | wgmap.rollout.public_key
             if agent_group_key_file is file else 'a new key' }}

    - name: Stop if the file has another key
      ansible.builtin.fail:
        msg: >-
          {{ agent_group_key_file }} is not the key of the {{ agent_key_owner.kind }} {{ agent_key_owner.name }}, whose
          public key is {{ agent_known_key }}; replace the file with that of the workstation that deployed it
      when: not agent_key_owner.can_change and agent_known_key not in ['', agent_group_public_key]
