---
# Deploys only the shared gateways. The map servers must be running.
- name: Validate the inventory
  import_playbook: validate.yml

# A machine that is dead drops out here, and does not keep the other one from being repaired.
- name: Install the shared gateways
  hosts: shared_gateways
  become: true
  gather_facts: false
  tags: [shared_gateways]
  roles:
    - role: wgmap.rollout.shared_gateway

- name: Run the shared gateways, one machine at a time
  hosts: shared_gateways
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  tags: [shared_gateways]
  tasks:
    - name: Serve the tenants
      ansible.builtin.include_role:
        name: wgmap.rollout.shared_gateway
        tasks_from: run
      when: not ansible_check_mode
