---
- name: Set up the tenants
  ansible.builtin.include_tasks: tenants.yml
  when: agent_todo is not defined

- name: Set up the groups
  ansible.builtin.include_tasks: groups.yml
  when: agent_answers | length > 0 and agent_todo.has_groups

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
  loop: "{{ agent_todo.policies }}"
  loop_control:
    loop_var: agent_wanted
    label: "{{ agent_wanted.tenant }}"
  when: agent_answers | length > 0

# These come first, or another host could get one of their addresses from the pool.
- name: Let the hosts with prefixes in the inventory join
  ansible.builtin.include_tasks: join.yml
  when: agent_must_join and agent_prefixes | length > 0

- name: Let the other hosts join
  ansible.builtin.include_tasks: join.yml
  when: agent_must_join and agent_prefixes | length == 0
