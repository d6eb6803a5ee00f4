---
# The key is generated and kept on the control host, so that a compromised member cannot choose it.
- name: Make the gateway key, unless it exists
  ansible.builtin.copy:
    content: "{{ '' | wgmap.rollout.new_private_key }}"
    dest: "{{ agent_group_key_file }}"
    mode: "0600"
    force: false
  delegate_to: localhost
  become: false
  throttle: 1  # The first member makes it, and the others find it.
  diff: false
  no_log: true
  check_mode: false  # Without it, there would be nothing to compare the cluster with.

- name: Derive the public gateway key
  ansible.builtin.set_fact:
    agent_group_public_key: >-
      {{ lookup('ansible.builtin.file', agent_group_key_file) | wgmap.rollout.public_key }}
  no_log: true
