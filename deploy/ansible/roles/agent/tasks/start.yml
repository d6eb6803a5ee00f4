---
- name: Start the agent
  wgmap.rollout.unit:
    name: wgmap-agent
    files: [/etc/wgmap/agent.toml, "{{ agent_gateway_key }}", "{{ agent_preshared_keys }}"]
    state: started
  register: agent_unit

# An outdated agent may need the new configuration to register, so apply.yml waits after its restart.
- name: Wait until the agent is registered
  ansible.builtin.import_tasks: registered.yml
  when: not agent_unit.is_outdated
