---
- name: Check whether the server is serving
  ansible.builtin.import_tasks: serving.yml

- name: Check the format of the state
  ansible.builtin.import_tasks: check_format.yml

- name: Replace the package of a server that is not serving
  when: map_server_status is failed
  vars:
    common_package: wgmap-server
    common_unit: wgmap-server
    common_runs: ""
  block:
    - name: Fetch the release
      ansible.builtin.include_role:
        name: wgmap.rollout.common
        tasks_from: prepare_upgrade

    - name: Check the release
      ansible.builtin.import_tasks: check_release.yml

    - name: Replace the package
      ansible.builtin.include_role:
        name: wgmap.rollout.common
        tasks_from: upgrade
