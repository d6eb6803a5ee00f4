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

- name: Report a host that cannot join while it is suspended
  ansible.builtin.debug:
    msg: "{{ agent_path }} is suspended, and joins at the first deployment after it was resumed"
  when: agent_path in agent_kept.suspended

- name: Bring up the other hosts
  when: agent_path not in agent_kept.suspended
  block:
    - name: Configure
      ansible.builtin.import_tasks: configure.yml

    # These come first, or another host could get one of their addresses from the pool.
    - name: Let the hosts with prefixes in the inventory join
      ansible.builtin.include_tasks: join.yml
      when: agent_must_join and agent_prefixes | length > 0

    - name: Let the other hosts join
      ansible.builtin.include_tasks: join.yml
      when: agent_must_join and agent_prefixes | length == 0

- name: Record which hosts have joined
  ansible.builtin.include_tasks: record.yml
  vars:
    agent_recorded: >-
      {{ dict(ansible_play_hosts | map('extract', hostvars) | selectattr('agent_joined.rc', 'defined')
              | map(attribute='agent_record.path') | map('regex_replace', '^', 'peer ')
              | product([{'has_joined': true}])) }}
  when: agent_todo.invitations | length > 0

- name: Start
  ansible.builtin.import_tasks: start.yml
  when: agent_path not in agent_kept.suspended and not ansible_check_mode
