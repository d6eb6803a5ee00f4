---
- name: Stop the daemons and interfaces
  ansible.builtin.import_tasks: stop.yml

- name: Remove the service's files
  ansible.builtin.file:
    path: "{{ item }}"
    state: absent
  loop:
    - /etc/systemd/system/{{ common_service }}.service
    - /etc/systemd/system/{{ common_service }}.service.d
    - /etc/systemd/system/{{ common_service }}-wg@.service
    - /etc/systemd/system/{{ common_service }}-guard.service
    - /etc/systemd/networkd.conf.d/{{ common_service }}.conf
    - "{{ common_config }}"
    - "{{ common_state_dir }}"

- name: Remove the user
  ansible.builtin.user:
    name: "{{ common_user }}"
    state: absent

- name: Remove the shared files after the last service
  ansible.builtin.import_tasks: remove_shared.yml
