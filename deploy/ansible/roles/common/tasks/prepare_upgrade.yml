---
# A missing package must be detected before the first daemon restarts.
- name: Inspect the machine
  wgmap.rollout.machine:
  register: common_machine

- name: Record whether the machine has another release
  ansible.builtin.set_fact:
    common_needs_package: "{{ common_installed != common_wanted }}"

- name: Fetch the release
  ansible.builtin.include_tasks: fetch.yml
  when: common_needs_package
