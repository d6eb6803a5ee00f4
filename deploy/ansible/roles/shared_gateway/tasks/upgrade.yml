---
- name: Activate the release
  ansible.builtin.include_role:
    name: wgmap.rollout.common
    tasks_from: activate
  vars:
    common_wanted_dir: "{{ shared_gateway_release_dir | default(common_release_dir) }}"

# The new supervisor restarts the tenants' agents, a few at a time.
- name: Run the supervisor of that release
  ansible.builtin.include_tasks: start.yml
  when: not ansible_check_mode
