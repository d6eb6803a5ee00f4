---
# Sets common_choice, the best of common_offers for this machine. It is a fact, because a variable
# would search the directory at each use.
- name: Choose the package
  ansible.builtin.set_fact:
    common_choice: >-
      {{ common_machine | wgmap.rollout.package_choice(common_package, common_version | string, common_offers) }}

# --check neither adds the repository nor updates apt's lists, so it cannot know what is offered.
- name: Validate that there is a package for this machine
  ansible.builtin.assert:
    that: common_choice.problem == '' or (ansible_check_mode and common_repository != '')
    fail_msg: "{{ inventory_hostname }} {{ common_choice.problem }}"
    quiet: true
