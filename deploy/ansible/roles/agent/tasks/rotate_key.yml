---
- name: Rotate the data key
  ansible.builtin.command:
    argv: [wgmap-agent, rotate-key]
  changed_when: true
