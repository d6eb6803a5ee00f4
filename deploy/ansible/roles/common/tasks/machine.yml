---
- name: Load the kernel's WireGuard
  ansible.builtin.command: modprobe wireguard
  register: common_modprobe
  changed_when: false
  failed_when: false
  check_mode: false
  when: common_wireguard != 'userspace'

- name: Fail if the kernel's WireGuard is required and missing
  ansible.builtin.assert:
    that: common_wireguard != 'kernel' or common_modprobe.rc == 0
    fail_msg: >-
      common_wireguard: the kernel of {{ inventory_hostname }} has no WireGuard
      ({{ common_modprobe.stderr | default('') | trim }}); auto or userspace takes wireguard-go
    quiet: true

- name: Choose the kernel's WireGuard or wireguard-go
  ansible.builtin.set_fact:
    common_userspace: "{{ common_wireguard == 'userspace' or common_modprobe.rc != 0 }}"

- name: Load the kernel module at boot
  ansible.builtin.copy:
    dest: /etc/modules-load.d/wgmap.conf
    content: "wireguard\n"
    owner: root
    group: root
    mode: "0644"
  when: not common_userspace

- name: Ask systemd for its version
  ansible.builtin.command: systemctl --version
  register: common_systemctl
  changed_when: false
  check_mode: false

- name: Record the version of systemd
  ansible.builtin.set_fact:
    common_systemd: "{{ common_systemctl.stdout.split()[1] }}"
