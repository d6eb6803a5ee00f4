---
# Installs the package common_package and common_further_packages, unless they are there. A new
# version restarts the daemon, so only `upgrade` installs one, on one machine after the other.
- name: Fetch the package
  ansible.builtin.include_tasks: "{{ common_fetch_tasks }}"
  when: common_installed == ''

- name: Install the packages
  wgmap.rollout.packages:
    names: "{{ common_companions + ([] if common_installed else [common_choice.apt_name]) }}"
  when: common_installed == '' or common_companions | length > 0

- name: Report another release
  ansible.builtin.debug:
    msg: >-
      {{ inventory_hostname }} keeps {{ common_package }} {{ common_installed }};
      wgmap.rollout.upgrade installs {{ common_version }}
  when: common_installed != '' and not common_installed.startswith(common_version | string | wgmap.rollout.package_version)
