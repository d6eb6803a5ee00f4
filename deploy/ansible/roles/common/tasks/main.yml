---
- name: Set the common facts
  ansible.builtin.import_tasks: facts.yml

- name: Detect the host's capabilities
  ansible.builtin.import_tasks: machine.yml

- name: Install packages
  ansible.builtin.import_tasks: packages.yml

- name: Install the release
  ansible.builtin.import_tasks: release.yml

- name: Activate the release on a first installation
  ansible.builtin.include_tasks: activate.yml
  when: not common_current.stat.exists

- name: Report the active release
  ansible.builtin.debug:
    msg: >-
      {{ inventory_hostname }} runs {{ common_current.stat.lnk_source | basename }};
      {{ common_release }} is installed next to it: wgmap.rollout.upgrade brings it into use
  when:
    - common_current.stat.exists
    - common_current.stat.lnk_source | basename != common_release
