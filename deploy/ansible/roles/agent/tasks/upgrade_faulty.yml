---
# Upgrades a batch of agents that were faulty before. That one is still faulty stops no other. That
# one was cut off is the fault of this run, and stops the later batches.
- name: Stop after a batch that has cut off a host
  ansible.builtin.fail:
    msg: >-
      {{ inventory_hostname }} was left as it is, because {{ agent_cut_off | join(', ') }} became unreachable
      while getting this release. Find out why before you repeat the command.
  vars:
    agent_cut_off: >-
      {{ ansible_play_hosts_all | difference(ansible_play_hosts) | map('extract', hostvars)
         | selectattr('agent_is_changing', 'defined') | selectattr('agent_is_changing')
         | map(attribute='inventory_hostname') | sort }}
  when: agent_cut_off | length > 0

- name: Upgrade, and tell a failed host from an unreachable one
  block:
    - name: Record that the release changes
      ansible.builtin.set_fact:
        agent_is_changing: "{{ common_needs_package }}"

    - name: Upgrade this host
      ansible.builtin.import_tasks: upgrade.yml
  always:
    # Ansible runs this after a failure, but not for an unreachable host.
    - name: Record that the host still answers
      ansible.builtin.set_fact:
        agent_is_changing: false
