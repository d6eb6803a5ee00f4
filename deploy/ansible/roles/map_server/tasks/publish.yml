---
- name: Collect the certificates of all servers
  run_once: true
  vars:
    map_server_bundle: "{{ lookup('wgmap.rollout.operator_file', 'api.crt') }}"
  block:
    - name: Ask the servers
      ansible.builtin.import_tasks: survey.yml

    - name: Prepare the directory
      ansible.builtin.import_tasks: ../../common/tasks/hide.yml
      vars:
        common_written_file: "{{ map_server_bundle }}"

    - name: Keep the certificates on the control host, for the API's clients
      ansible.builtin.copy:
        dest: "{{ map_server_bundle }}"
        content: >-
          {{ map_server_survey.results | wgmap.rollout.certificates(
               hostvars, [lookup('ansible.builtin.file', map_server_bundle)] if map_server_bundle is file else []) }}
        mode: "0644"
      delegate_to: localhost
      become: false
