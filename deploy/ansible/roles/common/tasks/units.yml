---
# Everything here is named after the service, so that a host can have an agent and a map server.
- name: Create the group for the sockets of wireguard-go
  ansible.builtin.group:
    name: "{{ common_socket_group }}"
    system: true
  when: common_userspace

- name: Write the unit of wireguard-go
  ansible.builtin.template:
    src: wg@.service.j2
    dest: /etc/systemd/system/{{ common_service }}-wg@.service
    owner: root
    group: root
    mode: "0644"
  when: common_userspace

- name: Make the directories of the service's settings
  ansible.builtin.file:
    path: "{{ item }}"
    state: directory
    owner: root
    group: root
    mode: "0755"
  loop:
    - /etc/systemd/system/{{ common_service }}.service.d
    - /etc/systemd/networkd.conf.d

# networkd reads this at its next start. A restart now could interrupt the host's network.
- name: Keep systemd-networkd from deleting the service's policy rules
  ansible.builtin.template:
    src: networkd.conf.j2
    dest: /etc/systemd/networkd.conf.d/{{ common_service }}.conf
    owner: root
    group: root
    mode: "0644"

- name: Write the service's hardening settings
  ansible.builtin.template:
    src: hardening.conf.j2
    dest: "/etc/systemd/system/{{ common_service }}.service.d/10-hardening.conf"
    owner: root
    group: root
    mode: "0644"

- name: Start the interfaces' processes
  ansible.builtin.systemd_service:
    name: "{{ common_service }}-wg@{{ item }}.service"
    daemon_reload: true
    enabled: true
    state: started
  loop: "{{ common_interfaces }}"
  when: common_userspace and not ansible_check_mode
