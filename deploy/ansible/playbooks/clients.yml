---
# Updates the list of servers and their certificates on the shared gateways and in the monitoring.
- name: Set the common facts
  import_playbook: facts.yml

- name: Collect the API's certificates
  hosts: map_servers
  gather_facts: false
  tasks:
    - name: Write api.crt
      ansible.builtin.import_role:
        name: wgmap.rollout.map_server
        tasks_from: publish

- name: Update the shared gateways
  import_playbook: shared_gateways.yml

- name: Update the monitoring
  import_playbook: monitoring.yml
