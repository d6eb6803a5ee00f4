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
  hosts: agents
  become: true
  gather_facts: false
  tags: [agents]
  tasks:
    - name: Uninstall wgmap from this host
      ansible.builtin.include_role:
        name: wgmap.rollout.agent
        tasks_from: uninstall

- name: Remove the shared gateways
  hosts: shared_gateways
  become: true
  gather_facts: false
  tags: [shared_gateways]
  tasks:
    - name: Uninstall wgmap from this host
      ansible.builtin.include_role:
        name: wgmap.rollout.shared_gateway
        tasks_from: uninstall

- name: Remove the map servers
  hosts: map_servers
  become: true
  gather_facts: false
  tags: [servers]
  tasks:
    - name: Uninstall wgmap from this host
      ansible.builtin.include_role:
        name: wgmap.rollout.map_server
        tasks_from: uninstall
