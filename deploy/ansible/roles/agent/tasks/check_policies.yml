---
- name: Read the list of map servers
  ansible.builtin.include_tasks: servers.yml
  when: agent_answers is not defined

# The module leaves standard input open if it has no text, so an empty file is sent as a space.
- name: Check the policy files and run their tests
  ansible.builtin.command:
    argv: ["{{ common_bin }}/wgmap", policy, check, "-"]
    stdin: "{{ lookup('ansible.builtin.file', item, rstrip=false) or ' ' }}"
    stdin_add_newline: false
  loop: >-
    {{ ansible_play_hosts | map('extract', hostvars) | selectattr('agent_record', 'defined')
       | map(attribute='agent_record.policy') | select | unique(case_sensitive=true) }}
  delegate_to: "{{ agent_answers | map(attribute='item') | first | default(inventory_hostname) }}"
  run_once: true
  changed_when: false
  check_mode: false
  when: agent_answers | length > 0
