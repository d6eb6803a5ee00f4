---
# Sets agent_deployed to the deployment record, from the servers that servers.yml has reached.
- name: Read the servers' copies of the deployment record
  ansible.builtin.slurp:
    src: "{{ agent_record_on_server }}"
  loop: "{{ agent_answers | map(attribute='item') }}"
  delegate_to: "{{ item }}"
  run_once: true
  register: agent_copies
  failed_when: false
  ignore_unreachable: true
  ignore_errors: true

- name: Merge them with the control host's copy
  ansible.builtin.set_fact:
    agent_deployed: >-
      {{ (lookup('ansible.builtin.file', agent_record_file) | from_json if agent_record_file is file else {})
         | wgmap.rollout.newest_record(agent_copies.results, agent_signed_tenants) }}
  vars:
    agent_signed_tenants: >-
      {{ groups.agents | default([]) | map('extract', hostvars) | selectattr('agent_trust_dir', 'defined')
         | selectattr('agent_trust_dir') | map(attribute='agent_tenant', default='default') | list }}
  run_once: true

- name: Prepare the control host's copy
  ansible.builtin.import_tasks: ../../common/tasks/hide.yml
  vars:
    common_written_file: "{{ agent_record_file }}"
  run_once: true
