---
# Sets up or upgrades the machines of the group shared_gateways, one at a time. The map servers must
# be running, with their API open.
- name: Validate the inventory
  import_playbook: validate.yml

- name: Validate the shared gateways
  hosts: shared_gateways
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Distrust the hosts' facts
      ansible.builtin.include_role:
        name: wgmap.rollout.common
        tasks_from: distrust

    - name: Validate that the machine has no other job
      ansible.builtin.assert:
        that: group_names | intersect(['map_servers', 'agents']) == []
        fail_msg: "{{ inventory_hostname }} serves tenants, so take it out of map_servers and agents"
        quiet: true

- name: Bring up the shared gateways
  hosts: shared_gateways
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  roles:
    - role: wgmap.rollout.common
  tasks:
    - name: Activate the release
      ansible.builtin.include_role:
        name: wgmap.rollout.common
        tasks_from: activate

    - name: Serve the tenants
      ansible.builtin.include_role:
        name: wgmap.rollout.shared_gateway
