---
- name: Restart the agent, keeping its tunnels
  wgmap.rollout.unit:
    name: wgmap-agent
    state: restarted
  register: agent_restart

- name: Wait until the agent is registered
  ansible.builtin.import_tasks: registered.yml
