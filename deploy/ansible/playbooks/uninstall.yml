---
# Removes everything that was installed, the state and the keys as well: -e confirm=yes, with
# --limit to select hosts, and --tags agents, shared_gateways or servers to remove only those.
# This closes their tunnels. Packages that only came with wgmap's, such as keepalived, stay.
- name: Set the common facts
  import_playbook: facts.yml

- name: Require a confirmation
  hosts: map_servers:agents:shared_gateways
  become: true
  gather_facts: false
  any_errors_fatal: true
  max_fail_percentage: 0
  tags: [always]
  tasks:
    - name: Validate the confirmation
      ansible.builtin.assert:
        that: confirm | default('') == 'yes'
        fail_msg: >-
          confirm: this removes wgmap with its state and keys from
          {{ ansible_play_hosts | join(', ') }}; say -e confirm=yes
        quiet: true
      run_once: true

- name: Remove the agents
  hosts: all:!ungrouped
  become: true
  gather_facts: false
  tags: [agents]
  tasks:
    - name: Select the agents
      ansible.builtin.meta: end_host
      when: "'agents' not in group_names"
      tags: [always]

    - name: Work on the agents
      when: "'agents' in group_names"
      block:
        - name: Uninstall wgmap from this host
          ansible.builtin.include_role:
            name: wgmap.rollout.agent
            tasks_from: uninstall

- name: Remove the shared gateways
  hosts: all:!ungrouped
  become: true
  gather_facts: false
  tags: [shared_gateways]
  tasks:
    - name: Select the shared gateways
      ansible.builtin.meta: end_host
      when: "'shared_gateways' not in group_names"
      tags: [always]

    - name: Work on the shared gateways
      when: "'shared_gateways' in group_names"
      block:
        - name: Uninstall wgmap from this host
          ansible.builtin.include_role:
            name: wgmap.rollout.shared_gateway
            tasks_from: uninstall

- name: Remove the map servers
  hosts: all:!ungrouped
  become: true
  gather_facts: false
  tags: [servers]
  tasks:
    - name: Select the map servers
      ansible.builtin.meta: end_host
      when: "'map_servers' not in group_names"
      tags: [always]

    - name: Work on the map servers
      when: "'map_servers' in group_names"
      block:
        - name: Uninstall wgmap from this host
          ansible.builtin.include_role:
            name: wgmap.rollout.map_server
            tasks_from: uninstall
