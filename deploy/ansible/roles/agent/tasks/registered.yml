---
- name: Check that the agent is registered
  vars:
    agent_said: "{{ agent_status.stdout | default('', true) | from_json if agent_status.rc == 0 else {} }}"
    agent_well: >-
      {{ agent_said.registered | default(false)
         and agent_release | default('') in ['', agent_said.version | default('')] }}
  block:
    - name: Wait until the agent is registered
      ansible.builtin.command:
        argv: ["{{ common_bin }}/wgmap-agent", --json, status]
      register: agent_status
      changed_when: false
      failed_when: not agent_well
      until: agent_well
      retries: "{{ agent_ready_timeout_s }}"
      delay: 1
  rescue:
    - name: Fail with the cause and the next step
      ansible.builtin.fail:
        msg: >-
          {{ inventory_hostname }}
          {{ 'is not registered' if agent_said.registered is defined else 'does not tell its state' }}
          and runs {{ agent_said.version | default('nothing') }}. `journalctl -u wgmap-agent` there
          tells more, and the same command continues from here when that is fixed.
