---
- name: Spare the last machine of a pair
  ansible.builtin.import_tasks: spare_last.yml
  when: common_needs_package and shared_gateway_is_running and not shared_gateway_works

# This run may have upgraded the machine already, as a faulty one.
- name: Inspect the machine again  # noqa: var-naming[no-role-prefix]
  wgmap.rollout.machine:
  register: common_machine

- name: Prepare for a change of all namespaces
  when: shared_gateway_has_0_3 != shared_gateway_wants_0_3 and not ansible_check_mode
  block:
    # Release 0.3 refuses the key in tenants.toml. The package moves it there before the first worker starts.
    - name: Leave the number of tenants per worker for the new release
      ansible.builtin.copy:
        content: "tenants_per_worker = {{ shared_gateway_tenants_per_worker | int }}\n"
        dest: /etc/wgmap/tenants.toml.upgrade
        owner: root
        group: root
        mode: "0600"
      when: shared_gateway_has_0_3 and shared_gateway_tenants_per_worker | int != 0

    - name: Ask whether the machine is the active one
      ansible.builtin.import_tasks: status.yml

    - name: Make the machine the standby
      ansible.builtin.include_tasks: hand_over.yml
      when: shared_gateway_is_active and shared_gateway_other_machines != []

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

    # A tenant that neither machine served before says nothing about the release, and must not block it.
    - name: Wait until the machine serves its tenants
      wgmap.rollout.serving:
        ignored: "{{ shared_gateway_lists | first | default([]) | intersect(shared_gateway_lists | last | default([])) }}"
        timeout_s: "{{ shared_gateway_ready_timeout_s }}"
      vars:
        shared_gateway_lists: >-
          {{ ([inventory_hostname] + shared_gateway_other_machines) | map('extract', hostvars)
             | selectattr('shared_gateway_had_tenants', 'defined') | selectattr('shared_gateway_had_tenants')
             | map(attribute='shared_gateway_unserved') | list }}
