---
# The new supervisor restarts the tenants' agents, a few at a time.
- name: Replace the package
  ansible.builtin.include_role:
    name: wgmap.rollout.common
    tasks_from: upgrade
  vars:
    common_package: wgmap-agent
    common_unit: wgmap-tenants
    common_runs: "{{ common_version }}"

- name: Wait for the new supervisor
  when: common_upgraded is changed and not ansible_check_mode and 'tenants.disabled' not in common_machine.files
  block:
    # The package has only asked for the restart, and the old supervisor's status would still be read.
    - name: Wait until the supervisor has restarted  # noqa: command-instead-of-module
      ansible.builtin.command:
        argv: [systemctl, start, wgmap-tenants]
      changed_when: false

    - name: Wait until the machine has the list of tenants
      ansible.builtin.import_tasks: ready.yml
