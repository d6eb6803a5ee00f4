---
# Copies common_package in the release common_version from the control host, and installs nothing.
- name: Choose among the control host's packages
  ansible.builtin.import_tasks: choose.yml
  vars:
    common_offers: "{{ common_packages }}"

- name: Copy the package
  ansible.builtin.copy:
    src: "{{ common_choice.file }}"
    dest: /var/cache/apt/archives/
    owner: root
    group: root
    mode: "0644"
  when: not common_choice.is_installed
