---
- name: Spare the last machine of a pair
  ansible.builtin.import_tasks: spare_last.yml
  when: common_needs_package and shared_gateway_is_running and not shared_gateway_works

# The new supervisor restarts the tenants' agents, a few at a time.
- name: Replace the package
  ansible.builtin.include_role:
    name: wgmap.rollout.common
    tasks_from: upgrade
  vars:
    common_package: wgmap-agent
    common_unit: wgmap-tenants
    common_runs: "{{ common_version }}"

# Also a machine that an earlier run has upgraded must work before the other one is touched.
- name: Wait for the new supervisor
  when: not ansible_check_mode and shared_gateway_is_enabled
  block:
    # The package has only asked for the restart, and the old supervisor's status would still be read.
    - name: Wait until the supervisor has restarted  # noqa: command-instead-of-module
      ansible.builtin.command:
        argv: [systemctl, start, wgmap-tenants]
      changed_when: false

    - name: Wait until the machine has the list of tenants
      ansible.builtin.import_tasks: ready.yml
