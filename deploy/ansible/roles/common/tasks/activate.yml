---
- name: Read the release that was active so far
  ansible.builtin.stat:
    path: "{{ common_root }}/current"
  register: common_before

- name: Record the previous release
  ansible.builtin.file:
    src: "{{ common_before.stat.lnk_source }}"
    dest: "{{ common_root }}/previous"
    state: link
    owner: root
    group: root
  when:
    - common_before.stat.exists
    - common_before.stat.lnk_source != common_wanted_dir | default(common_release_dir)

- name: Make the release the active release
  ansible.builtin.file:
    src: "{{ common_wanted_dir | default(common_release_dir) }}"
    dest: "{{ common_root }}/current"
    state: link
    owner: root
    group: root
    force: "{{ ansible_check_mode }}"

- name: Create the directories for shell completions
  ansible.builtin.command:
    argv: [mkdir, -p, "/usr/local/{{ item }}"]
    creates: "/usr/local/{{ item }}"
  loop: "{{ common_shown | map('dirname') | unique }}"

- name: Link the programs and shell completions
  ansible.builtin.file:
    src: "{{ common_root }}/current/{{ item }}"
    dest: "/usr/local/{{ item }}"
    state: link
    owner: root
    group: root
    force: "{{ ansible_check_mode }}"
  loop: "{{ common_shown }}"

- name: Remove the oldest releases
  ansible.builtin.include_tasks: prune.yml
