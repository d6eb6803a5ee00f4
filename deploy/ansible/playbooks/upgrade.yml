---
# Upgrades to another release: one map server at a time, the leader last, then the
# agents in batches, then the shared gateways. Stops at the first problem; the same
# command resumes from there.
- name: Validate the inventory
  import_playbook: validate.yml

- name: Install the new release on the map servers
  hosts: map_servers
  become: true
  gather_facts: false
  any_errors_fatal: true
  tags: [servers]
  roles:
    - role: wgmap.rollout.common

# An unreachable agent does not stop the upgrade of the others.
- name: Install the new release on the agents
  hosts: agents
  become: true
  gather_facts: false
  tags: [agents]
  roles:
    - role: wgmap.rollout.common

- name: Check the cluster before the upgrade
  hosts: map_servers
  become: true
  gather_facts: false
  any_errors_fatal: true
  tags: [servers]
  tasks:
    - name: Refuse an unhealthy cluster
      ansible.builtin.include_role:
        name: wgmap.rollout.map_server
        tasks_from: healthy
        apply: {tags: [servers]}
      vars:
        map_server_ready_timeout_s: 10
      tags: [servers]

    - name: Refuse a full disk
      ansible.builtin.include_role:
        name: wgmap.rollout.map_server
        tasks_from: disk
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

- name: Upgrade the map servers, the leader last
  hosts: map_servers_in_order
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  tags: [servers]
  tasks:
    - name: Upgrade this host
      ansible.builtin.include_role:
        name: wgmap.rollout.map_server
        tasks_from: upgrade
        apply: {tags: [servers]}
      tags: [servers]

- name: Upgrade the agents in batches
  hosts: agents
  become: true
  gather_facts: false
  serial: "{{ agent_batch | default('20%') }}"
  max_fail_percentage: 0
  tags: [agents]
  tasks:
    - name: Upgrade this host
      ansible.builtin.include_role:
        name: wgmap.rollout.agent
        tasks_from: upgrade
        apply: {tags: [agents]}
      tags: [agents]

- name: Upgrade the shared gateways, one machine at a time
  hosts: shared_gateways
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  tags: [shared_gateways]
  roles:
    - role: wgmap.rollout.common
  tasks:
    - name: Upgrade this host
      ansible.builtin.include_role:
        name: wgmap.rollout.shared_gateway
        tasks_from: upgrade
        apply: {tags: [shared_gateways]}
