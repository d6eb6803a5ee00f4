---
# Deploys only the agents. The map servers must be running.
- name: Validate the inventory
  import_playbook: validate.yml

- name: Install and enrol the agents
  hosts: agents
  become: true
  gather_facts: false
  tags: [agents]
  roles:
    - role: wgmap.rollout.agent
  tasks:
    - name: Enrol, configure and start
      ansible.builtin.import_role:
        name: wgmap.rollout.agent
        tasks_from: deploy

- name: Apply changes to the agents in batches
  hosts: agents
  become: true
  gather_facts: false
  serial: "{{ agent_batch | default('20%') }}"
  tags: [agents]
  tasks:
    # Ansible ends the playbook if all hosts of a batch fail, and a batch may be one customer's host.
    # So a host fails only in the next play.
    - name: Apply the changes, and put off a failure
      when: agent_unit.is_outdated | default(false) is true
      ignore_unreachable: true
      block:
        - name: Apply the changes
          ansible.builtin.include_role:
            name: wgmap.rollout.agent
            tasks_from: apply

        - name: Fail if the host was not reached
          ansible.builtin.fail:
            msg: "{{ inventory_hostname }} was not reached during its restart; deploy again"
          when: agent_restart is unreachable or agent_status is unreachable
      rescue:
        - name: Remember the failure
          ansible.builtin.set_fact:
            agent_restart_failure: "{{ ansible_failed_result.msg | default('the restart has failed') }}"

- name: Set up the members of groups
  hosts: agents
  become: true
  gather_facts: false
  tags: [agents]
  tasks:
    - name: Stop a host whose restart has failed
      ansible.builtin.fail:
        msg: "{{ agent_restart_failure }}"
      when: agent_restart_failure is defined

    - name: Set up or remove the gateway and VRRP
      ansible.builtin.include_role:
        name: wgmap.rollout.agent
        tasks_from: member
      when:
        - agent_unit.is_running is defined
        - agent_record.group.name != '' or common_machine.files | intersect(['gateway.key', 'keepalived.conf']) != []
