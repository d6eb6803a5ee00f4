---
# Downloads common_package in the release common_version from the repository, and installs nothing.
- name: Add the repository and its key
  ansible.builtin.copy:
    dest: "{{ item.path }}"
    content: "{{ item.text }}\n"
    owner: root
    group: root
    mode: "0644"
  loop:
    - path: /etc/apt/keyrings/wgmap.asc
      text: "{{ lookup('ansible.builtin.file', common_repository_key | expanduser) }}"
    - path: /etc/apt/sources.list.d/wgmap.list
      text: "deb [signed-by=/etc/apt/keyrings/wgmap.asc] {{ common_repository }} {{ common_machine.codename }} main"
  loop_control:
    label: "{{ item.path }}"

- name: List the repository's versions
  wgmap.rollout.packages:
    names: ["{{ common_package }}"]
    state: listed
  register: common_listed

# Without `list`, a machine could answer with the name of a directory on the control host.
- name: Choose among the repository's packages
  ansible.builtin.import_tasks: choose.yml
  vars:
    common_offers: "{{ common_listed.versions[common_package] | list }}"

- name: Download the package
  wgmap.rollout.packages:
    names: ["{{ common_choice.apt_name }}"]
    state: downloaded
  when: not common_choice.is_installed
