---
- name: Check that the agent is registered
  vars:
    agent_said: "{{ agent_status | wgmap.rollout.printed_status }}"
    # A suspended host cannot register, and one unpaid bill must not fail a playbook.
    agent_is_suspended: >-
      {{ agent_said.problems | default([]) | selectattr('what', 'search', '^this host is suspended') | list != [] }}
    agent_well: >-
      {{ (agent_said.registered | default(false) or agent_is_suspended)
         and agent_release | default('') in ['', agent_said.version | default('')] }}
  block:
    - name: Wait until the agent is registered or suspended
      ansible.builtin.command:
        argv: [wgmap-agent, --json, status]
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
