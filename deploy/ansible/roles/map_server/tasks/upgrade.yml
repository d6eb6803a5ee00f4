---
- name: Wait until the cluster is healthy
  ansible.builtin.import_tasks: healthy.yml

- name: Hand the leadership over
  ansible.builtin.include_tasks: transfer.yml
  when: map_server_leads

- name: Replace the package
  ansible.builtin.include_role:
    name: wgmap.rollout.common
    tasks_from: upgrade
  vars:
    common_package: wgmap-server
    common_unit: wgmap-server
    common_runs: "{{ map_server_runs }}"

- name: Wait until the server is authoritative and the cluster is healthy
  ansible.builtin.import_tasks: healthy.yml
  vars:
    map_server_expected_releases: "{{ {map_server_name: common_version} }}"
  when: not ansible_check_mode
