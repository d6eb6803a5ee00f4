---
- name: Restart the agent, keeping its tunnels
  ansible.builtin.include_role:
    name: wgmap.rollout.common
    tasks_from: restart
  vars:
    common_service: wgmap-agent

- name: Wait until the agent is registered
  ansible.builtin.import_tasks: registered.yml
