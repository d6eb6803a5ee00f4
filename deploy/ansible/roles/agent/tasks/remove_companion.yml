---
# Removes agent_companion, an entry of agent_companions. Its package stays.
- name: Stop {{ agent_companion.program }}
  ansible.builtin.systemd_service:
    name: "{{ agent_companion.service }}.service"
    enabled: false
    state: stopped
  register: agent_companion_stopped
  failed_when:
    - agent_companion_stopped is failed
    - "'Could not find the requested service' not in agent_companion_stopped.msg"

- name: Remove the files of {{ agent_companion.program }}
  ansible.builtin.file:
    path: "{{ item }}"
    state: absent
  loop:
    - /etc/systemd/system/{{ agent_companion.service }}.service
    - "{{ agent_companion.config }}"
