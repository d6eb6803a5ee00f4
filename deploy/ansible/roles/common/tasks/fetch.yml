---
# Brings common_package in the release common_version to the machine, and installs nothing.
- name: Copy the package from the control host
  when: common_repository == ''
  block:
    - name: Validate that the control host has the package
      ansible.builtin.assert:
        that: common_file != ''
        fail_msg: >-
          common_packages, common_version: {{ inventory_hostname }} needs {{ common_file_name }}, which is
          not in {{ common_packages }}. Build it with `make packages SUITES={{ common_machine.codename }}`,
          on a machine of that architecture.
        quiet: true

    - name: Copy the package
      ansible.builtin.copy:
        src: "{{ common_file }}"
        dest: /var/cache/apt/archives/
        owner: root
        group: root
        mode: "0644"

- name: Download the package from the repository
  when: common_repository != ''
  block:
    - name: Add the repository and its key
      ansible.builtin.copy:
        dest: "{{ item.path }}"
        content: "{{ item.text }}\n"
        owner: root
        group: root
        mode: "0644"
      loop:
        - path: /etc/apt/keyrings/wgmap.asc
          text: "{{ common_repository and lookup('ansible.builtin.file', common_repository_key | expanduser) }}"
        - path: /etc/apt/sources.list.d/wgmap.list
          text: "deb [signed-by=/etc/apt/keyrings/wgmap.asc] {{ common_repository }} {{ common_machine.codename }} main"
      loop_control:
        label: "{{ item.path }}"

    - name: Download the package
      wgmap.rollout.packages:
        names: ["{{ common_apt_name }}"]
        state: downloaded
