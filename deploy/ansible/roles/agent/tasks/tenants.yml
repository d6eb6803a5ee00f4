---
# Compares the cluster with the inventory, and sets up the tenants. This comes before a host's
# configuration is written, because the cluster refuses an overlay that would strand a peer.
- name: Read the list of map servers
  ansible.builtin.include_tasks: servers.yml
  when: agent_answers is not defined

# With --check on empty machines no server answers, and the tasks that need it are skipped.
- name: Choose the server that enrols
  ansible.builtin.set_fact:
    agent_enroller: "{{ agent_answers | map(attribute='item') | first | default(inventory_hostname) }}"

# Devices are peers too, but no inventory has them.
- name: List the enrolled hosts
  ansible.builtin.command:
    argv: ["{{ common_bin }}/wgmap", --json, peer, list, --kind=host]
  delegate_to: "{{ agent_enroller }}"
  run_once: true
  register: agent_peers
  changed_when: false
  check_mode: false
  when: agent_answers | length > 0

- name: List the tenants
  ansible.builtin.command:
    argv: ["{{ common_bin }}/wgmap", --json, tenant, list]
  delegate_to: "{{ agent_enroller }}"
  run_once: true
  register: agent_tenants
  changed_when: false
  check_mode: false
  when: agent_answers | length > 0

- name: Compare the peers with the inventory
  ansible.builtin.set_fact:
    agent_todo: >-
      {{ agent_records | wgmap.rollout.enrolment(agent_peers.stdout | default('[]', true),
                                                 agent_tenants.stdout | default('[]', true)) }}
  run_once: true

- name: Fail if a host cannot be enrolled
  ansible.builtin.assert:
    that: agent_todo.refused | length == 0
    fail_msg: "{{ agent_todo.refused | join('; ') }}"
    quiet: true
  run_once: true

- name: Check the control host of the signed tenants
  ansible.builtin.include_tasks: signer.yml
  loop: "{{ agent_todo.trust_dirs.values() | list }}"
  loop_control:
    loop_var: agent_checked_dir

- name: Add or update the tenants that differ from the inventory
  ansible.builtin.command:
    argv: "{{ [common_bin ~ '/wgmap', 'tenant'] + item }}"
  loop: "{{ agent_todo.tenants }}"
  delegate_to: "{{ agent_enroller }}"
  run_once: true
  changed_when: true
