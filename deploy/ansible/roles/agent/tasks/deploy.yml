---
# Enrols, configures and starts the hosts that main.yml has installed.
- name: Read the list of map servers
  ansible.builtin.import_tasks: servers.yml

- name: Check the configuration
  ansible.builtin.import_tasks: check_settings.yml

- name: Compare the cluster with the inventory
  ansible.builtin.import_tasks: compare.yml

- name: Change the cluster
  ansible.builtin.import_tasks: enrol.yml

- name: Report the hosts that cannot join while they are suspended
  ansible.builtin.debug:
    msg: "{{ item }} is suspended, and joins at the first deployment after it was resumed"
  loop: "{{ agent_kept.suspended }}"
  run_once: true

- name: Bring up the other hosts
  vars:
    agent_has_invited: "{{ agent_todo.invitations | length > 0 and not ansible_check_mode }}"
  block:
    - name: Configure
      ansible.builtin.import_tasks: configure.yml
      when: agent_path not in agent_kept.suspended

    # These come first, or another host could get one of their addresses from the pool.
    - name: Let the hosts with prefixes in the inventory join
      ansible.builtin.include_tasks: join.yml
      when: agent_must_join and agent_prefixes | length > 0

    - name: Let the other hosts join
      ansible.builtin.include_tasks: join.yml
      when: agent_must_join and agent_prefixes | length == 0
  # A host can use its invitation and report a failure, so only the cluster says who has joined.
  always:
    - name: List the hosts after the invitations
      wgmap.rollout.tenants:
        names: "{{ agent_todo.invitations | map('split', '/') | map('first') | list }}"
        lists: [hosts]
      delegate_to: "{{ agent_enroller }}"
      run_once: true
      register: agent_relisted
      when: agent_has_invited

    - name: Record which hosts have joined
      ansible.builtin.import_tasks: record.yml
      vars:
        agent_recorded: "{{ agent_relisted.hosts | from_json | wgmap.rollout.joined_peers(agent_deployed) }}"
      when: agent_has_invited

- name: Start
  ansible.builtin.import_tasks: start.yml
  when: agent_path not in agent_kept.suspended and not ansible_check_mode
