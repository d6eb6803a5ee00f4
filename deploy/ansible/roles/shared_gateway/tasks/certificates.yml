---
# The control host's api.crt may be missing or stale, so the servers are asked. For one that is off,
# the machine keeps the certificate that it has.
- name: Ask the servers for their certificates
  ansible.builtin.include_role:
    name: wgmap.rollout.map_server
    tasks_from: survey
  vars:
    map_server_group: "{{ shared_gateway_map_server_group }}"

- name: Read the certificates that the machine has
  ansible.builtin.slurp:
    src: /etc/wgmap/tenants.crt
  register: shared_gateway_trusted
  when: "'tenants.crt' in common_machine.files"

- name: Choose a certificate for each server
  ansible.builtin.set_fact:
    shared_gateway_certificates: >-
      {{ map_server_survey.results | wgmap.rollout.certificates(
           hostvars,
           [lookup('ansible.builtin.file', shared_gateway_ca_file) if shared_gateway_ca_file is file else '',
            shared_gateway_trusted.content | default('') | b64decode]) }}

- name: Validate that the machine can verify the servers
  ansible.builtin.assert:
    that: shared_gateway_certificates | wgmap.rollout.are_self_signed
    fail_msg: >-
      shared_gateway_ca_file: a server has a certificate that a CA has issued. Name a file with that CA, or
      give an empty string for the system's CAs.
    quiet: true
