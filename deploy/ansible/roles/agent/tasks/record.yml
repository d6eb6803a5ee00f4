---
# Adds agent_recorded to the record that recall.yml has read. Other tasks have reported the changes.
- name: Update the deployment record
  ansible.builtin.set_fact:
    agent_deployed: "{{ agent_deployed | wgmap.rollout.updated_record(agent_recorded) }}"
  run_once: true

# This copy outlives the loss of all servers.
- name: Write deployed.json on the control host
  ansible.builtin.copy:
    dest: "{{ agent_record_file }}"
    content: "{{ agent_deployed | to_nice_json }}\n"
    mode: "0644"
  delegate_to: localhost
  become: false
  run_once: true
  changed_when: false
  diff: false

# These are for the other control hosts. A server that misses the write gets the next one.
- name: Write deployed.json on the servers
  ansible.builtin.copy:
    dest: "{{ agent_record_on_server }}"
    content: "{{ agent_deployed | to_nice_json }}\n"
    mode: "0600"
  loop: "{{ agent_answers | map(attribute='item') }}"
  delegate_to: "{{ item }}"
  run_once: true
  register: agent_copies_written
  changed_when: false
  ignore_unreachable: true
  ignore_errors: true
  diff: false
