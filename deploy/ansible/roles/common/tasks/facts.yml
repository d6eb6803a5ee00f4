---
- name: Distrust the hosts' facts
  ansible.builtin.import_tasks: distrust.yml

# Other roles and later plays use these facts.
- name: Set the common facts
  ansible.builtin.set_fact:
    common_root: "{{ common_root }}"
    common_bin: "{{ common_root }}/current/bin"
    common_programs: "{{ common_programs }}"
    common_overlay: "{{ common_overlay }}"
    common_control_prefix: "{{ common_control_prefix }}"

- name: Set the release's facts
  ansible.builtin.set_fact:
    common_release: "{{ (common_wheelhouse | basename | split('-'))[2] | default('') }}"
    common_release_python: "{{ (common_wheelhouse | basename | split('-'))[3] | default('') }}"
    common_release_dir: >-
      {{ common_root }}/releases/{{ (common_wheelhouse | basename | split('-'))[2] | default('') }}
  when: common_wheelhouse is defined
