---
# Changes the cluster as compare.yml has found. This comes before a host's configuration is written,
# because the cluster refuses an overlay that would strand a peer.
- name: Add or update the tenants that differ from the inventory
  ansible.builtin.command:
    argv: "{{ ['wgmap', 'tenant'] + item }}"
  loop: "{{ agent_todo.tenants }}"
  delegate_to: "{{ agent_enroller }}"
  run_once: true
  changed_when: true

- name: Add or update the groups that differ from the inventory
  ansible.builtin.command:
    argv: "{{ agent_wgmap + ['group'] + item }}"
  loop: "{{ agent_group_todo.commands }}"
  delegate_to: "{{ agent_writer }}"
  become: "{{ not agent_signs }}"
  vars:
    agent_changed_tenant: "{{ item | wgmap.rollout.tenant_option }}"
  run_once: true
  changed_when: true

# This comes before the invitations, because a new peer may need a prefix that another gives up.
- name: Update the peers that differ from the inventory
  ansible.builtin.command:
    argv: "{{ agent_wgmap + ['peer', 'set', item.name, '--yes'] + item.arguments }}"
  loop: "{{ agent_todo.changed }}"
  loop_control:
    label: "{{ item.name }}"
  delegate_to: "{{ agent_writer }}"
  become: "{{ not agent_signs }}"
  vars:
    agent_changed_tenant: "{{ item.arguments | wgmap.rollout.tenant_option }}"
  run_once: true
  changed_when: true

# This comes after the tags, so that no rule meets a peer with its old ones, and before the
# invitations, so that a new host is never reachable without the rules.
- name: Put the policies in force
  ansible.builtin.include_tasks: policy.yml
  loop: "{{ agent_todo.policies if agent_answers else [] }}"
  loop_control:
    loop_var: agent_wanted
    label: "{{ agent_wanted.tenant }}"

- name: Record what this deployment has set
  ansible.builtin.import_tasks: record.yml
  vars:
    agent_recorded: "{{ agent_kept.deployed }}"
