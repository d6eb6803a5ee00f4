---
- name: Remove keepalived first, so that the other machine takes the address
  ansible.builtin.include_role:
    name: wgmap.rollout.agent
    tasks_from: remove_companion
  vars:
    agent_companion: "{{ shared_gateway_keepalived }}"

- name: Stop the supervisor, and remove its tenants
  ansible.builtin.command:
    argv: ["{{ common_bin }}/wgmap-agent", disable-tenants]
    removes: /etc/systemd/system/wgmap-tenants.service

- name: Remove the units
  ansible.builtin.file:
    path: /etc/systemd/system/{{ item.name }}.service
    state: absent
  loop: "{{ shared_gateway_units }}"

- name: Remove the releases, the settings and the keys
  ansible.builtin.include_role:
    name: wgmap.rollout.common
    tasks_from: remove_shared
