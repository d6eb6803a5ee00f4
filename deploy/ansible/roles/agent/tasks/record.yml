---
# Adds agent_recorded to the deployment record. Other tasks have reported the changes.
- name: Write deployed.json
  ansible.builtin.copy:
    dest: "{{ inventory_dir }}/deployed.json"
    content: "{{ agent_deployed | combine(agent_recorded, recursive=true) | to_nice_json }}\n"
    mode: "0644"
  delegate_to: localhost
  become: false
  run_once: true
  changed_when: false
  diff: false
