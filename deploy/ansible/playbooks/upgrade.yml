---
# Brings all machines to common_version: one map server at a time, the leader last, then the shared
# gateways, then the agents in batches. Stops at the first problem; the same command resumes from there.
- name: Validate the inventory
  import_playbook: validate.yml

- name: Fetch the release for the map servers, and check the cluster
  hosts: map_servers
  become: true
  gather_facts: false
  any_errors_fatal: true
  tags: [servers]
  tasks:
    - name: Fetch the release
      ansible.builtin.include_role:
        name: wgmap.rollout.common
        tasks_from: prepare_upgrade
      vars:
        common_package: wgmap-server

    - name: Refuse an unhealthy cluster or a full disk
      ansible.builtin.import_role:
        name: wgmap.rollout.map_server
        tasks_from: check_upgrade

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
      when: common_needs_package or map_server_runs != common_version

- name: Fetch the release for the shared gateways
  hosts: shared_gateways
  become: true
  gather_facts: false
  tags: [shared_gateways]
  tasks:
    - name: Fetch the release
      ansible.builtin.include_role:
        name: wgmap.rollout.common
        tasks_from: prepare_upgrade
      vars:
        common_package: wgmap-agent

- name: Upgrade the shared gateways, one machine at a time
  hosts: shared_gateways
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  tags: [shared_gateways]
  tasks:
    - name: Upgrade this host
      ansible.builtin.include_role:
        name: wgmap.rollout.shared_gateway
        tasks_from: upgrade

# Customers' machines come last, so that none can block the upgrade of the operator's own.
# An unreachable agent drops out here, and does not stop the upgrade of the others.
- name: Fetch the release for the agents
  hosts: agents
  become: true
  gather_facts: false
  tags: [agents]
  tasks:
    - name: Fetch the release
      ansible.builtin.include_role:
        name: wgmap.rollout.common
        tasks_from: prepare_upgrade
      vars:
        common_package: wgmap-agent

    - name: Ask the agent for its release
      ansible.builtin.command:
        argv: [wgmap-agent, --json, status]
      register: agent_status
      changed_when: false
      failed_when: false
      check_mode: false

    # A host that has not joined runs no agent, and must not get one started.
    - name: Record the running release
      ansible.builtin.set_fact:
        agent_runs: >-
          {{ common_version if common_machine.agent.control_key == ''
             else (agent_status.stdout | from_json).version if agent_status.rc == 0 else '' }}
        agent_is_registered: "{{ agent_status.rc == 0 and (agent_status.stdout | from_json).registered }}"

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
      # A host at which an earlier run has stopped must stop this one too.
      when: common_needs_package or agent_runs != common_version or not agent_is_registered
