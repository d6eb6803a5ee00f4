---
# Rolls back to the release from before the last upgrade, or to -e release=VERSION, which must
# be given if a run was interrupted and hosts run different ones.
- name: Set the common facts
  import_playbook: facts.yml

- name: Find the previous release of the map servers
  hosts: map_servers
  become: true
  gather_facts: false
  any_errors_fatal: true
  tags: [servers]
  tasks:
    - name: Look for the release to roll back to
      ansible.builtin.include_role:
        name: wgmap.rollout.common
        tasks_from: previous
        apply: {tags: [servers]}
      vars:
        common_wanted: "{{ release | default('') }}"
      tags: [servers]

- name: Find the previous release of the agents
  hosts: agents
  become: true
  gather_facts: false
  tags: [agents]
  tasks:
    - name: Look for the release to roll back to
      ansible.builtin.include_role:
        name: wgmap.rollout.common
        tasks_from: previous
        apply: {tags: [agents]}
      vars:
        common_wanted: "{{ release | default('') }}"
      tags: [agents]

- name: Find the previous release of the shared gateways
  hosts: shared_gateways
  become: true
  gather_facts: false
  tags: [shared_gateways]
  tasks:
    - name: Set the common facts on this host
      ansible.builtin.include_role:
        name: wgmap.rollout.common
        tasks_from: facts
        apply: {tags: [shared_gateways]}

    - name: Look for the release to roll back to
      ansible.builtin.include_role:
        name: wgmap.rollout.common
        tasks_from: previous
        apply: {tags: [shared_gateways]}
      vars:
        common_wanted: "{{ release | default('') }}"

- name: Put the followers first
  hosts: map_servers
  become: true
  gather_facts: false
  any_errors_fatal: true
  tags: [servers]
  tasks:
    - name: Roll back the servers that are not serving
      ansible.builtin.include_role:
        name: wgmap.rollout.map_server
        tasks_from: revive
        apply: {tags: [servers]}
      tags: [servers]

    - name: Refuse an unhealthy cluster
      ansible.builtin.include_role:
        name: wgmap.rollout.map_server
        tasks_from: healthy
        apply: {tags: [servers]}
      tags: [servers]

    - name: Put the followers first
      ansible.builtin.add_host:
        name: "{{ item }}"
        groups: [map_servers_in_order]
      loop: >-
        {{ ansible_play_hosts | map('extract', hostvars) | sort(attribute='map_server_leads')
           | map(attribute='inventory_hostname') }}
      run_once: true
      changed_when: false

- name: Roll back the map servers, the leader last
  hosts: map_servers_in_order
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  tags: [servers]
  tasks:
    - name: Roll back this host
      ansible.builtin.include_role:
        name: wgmap.rollout.map_server
        tasks_from: upgrade
        apply: {tags: [servers]}
      vars:
        map_server_release_dir: "{{ common_rollback_dir }}"
      tags: [servers]

- name: Roll back the agents in batches
  hosts: agents
  become: true
  gather_facts: false
  serial: "{{ agent_batch | default('20%') }}"
  max_fail_percentage: 0
  tags: [agents]
  tasks:
    - name: Roll back this host
      ansible.builtin.include_role:
        name: wgmap.rollout.agent
        tasks_from: upgrade
        apply: {tags: [agents]}
      vars:
        agent_release_dir: "{{ common_rollback_dir }}"
      tags: [agents]

- name: Roll back the shared gateways, one machine at a time
  hosts: shared_gateways
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  tags: [shared_gateways]
  tasks:
    - name: Roll back this host
      ansible.builtin.include_role:
        name: wgmap.rollout.shared_gateway
        tasks_from: upgrade
        apply: {tags: [shared_gateways]}
      vars:
        shared_gateway_release_dir: "{{ common_rollback_dir }}"
