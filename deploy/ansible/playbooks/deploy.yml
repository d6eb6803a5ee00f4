---
# Deploys everything in the inventory. A second run changes nothing.
#
# Ansible ends a playbook when all hosts of a play or of a `serial` batch have failed. So in all
# playbooks, a play that must go on after a fault spans all groups, and selects its own in a task.
# One that must stop the run has both `any_errors_fatal` and `max_fail_percentage`.
- name: Bring up the map servers
  import_playbook: servers.yml

- name: Bring up the shared gateways
  import_playbook: shared_gateways.yml

- name: Bring up the monitoring
  import_playbook: monitoring.yml

# Customers' machines come last, so that their faults cannot block the operator's own machines.
- name: Bring up the agents
  import_playbook: agents.yml

- name: Say how to go on
  hosts: map_servers
  gather_facts: false
  tags: [always]
  tasks:
    - name: Print the web UI's addresses and the next command
      ansible.builtin.debug:
        msg:
          - "Web UI: {{ deploy_urls | join(' ') or 'only on a server, with: sudo wgmap ui' }}"
          - "Next: ssh {{ deploy_login }}{{ ansible_host | default(inventory_hostname) }} sudo wgmap tenant add NAME"
      vars:
        deploy_login: "{{ ansible_user ~ '@' if ansible_user | default('') else '' }}"
        deploy_urls: "{{ groups.map_servers | wgmap.rollout.api_urls(hostvars) }}"
      run_once: true
      when: not ansible_check_mode
