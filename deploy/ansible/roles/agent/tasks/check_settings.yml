---
# The agent must validate the settings before the cluster is changed.
- name: Let the agent check its configuration
  wgmap.rollout.settings:
    path: /etc/wgmap/agent.toml
    settings: "{{ agent_settings }}"
    validate: [wgmap-agent, check-config]
    overwrite: "{{ common_overwrite }}"
  register: agent_file
  check_mode: true
  changed_when: false
  diff: false
