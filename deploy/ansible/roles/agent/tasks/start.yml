---
# Not awaited by systemd: one agent that no map server hears would hold the play for ever.
- name: Start it; ready means registered
  ansible.builtin.systemd_service:
    name: wgmap-agent.service
    daemon_reload: true
    enabled: true
    state: started
    no_block: true
  register: agent_start

- name: Wait until one that was started is registered  # noqa: no-handler
  ansible.builtin.import_tasks: registered.yml
  when: agent_start is changed

- name: Know whether it uses what is written
  ansible.builtin.include_role:
    name: wgmap.rollout.common
    tasks_from: outdated
  vars:
    common_service: wgmap-agent
    common_config: "{{ agent_config }}"

# One that is outdated may need the new configuration to register: it is awaited after its restart.
- name: Wait until one that ran is registered
  ansible.builtin.import_tasks: registered.yml
  when: agent_start is not changed and not common_outdated
