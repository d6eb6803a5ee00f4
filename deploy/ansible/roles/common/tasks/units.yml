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

- name: Make the directory of the service's settings
  ansible.builtin.file:
    path: "/etc/systemd/system/{{ common_service }}.service.d"
    state: directory
    owner: root
    group: root
    mode: "0755"

- name: Write the service's hardening settings
  ansible.builtin.template:
    src: hardening.conf.j2
    dest: "/etc/systemd/system/{{ common_service }}.service.d/10-hardening.conf"
    owner: root
    group: root
    mode: "0644"

- name: Write the firewall rules
  ansible.builtin.template:
    src: firewall.nft.j2
    dest: "{{ common_firewall_file }}"
    owner: root
    group: root
    mode: "0644"
  register: common_firewall_rules
  when: common_firewall | bool

- name: Write the unit that loads the firewall rules
  ansible.builtin.template:
    src: firewall.service.j2
    dest: /etc/systemd/system/{{ common_service }}-firewall.service
    owner: root
    group: root
    mode: "0644"
  register: common_firewall_unit
  when: common_firewall | bool

- name: Make the directory of the settings of nftables.service
  ansible.builtin.file:
    path: /etc/systemd/system/nftables.service.d
    state: directory
    owner: root
    group: root
    mode: "0755"
  when: common_firewall | bool

- name: Make nftables.service load the rules too
  ansible.builtin.template:
    src: nftables.conf.j2
    dest: /etc/systemd/system/nftables.service.d/20-{{ common_service }}.conf
    owner: root
    group: root
    mode: "0644"
  when: common_firewall | bool

- name: Load the firewall rules
  ansible.builtin.systemd_service:
    name: "{{ common_service }}-firewall.service"
    daemon_reload: true
    enabled: true
    state: reloaded  # always: another program may have removed the rules
  changed_when: common_firewall_rules is changed or common_firewall_unit is changed
  when: common_firewall | bool and not ansible_check_mode

- name: Start the interfaces' processes
  ansible.builtin.systemd_service:
    name: "{{ common_service }}-wg@{{ item }}.service"
    daemon_reload: true
    enabled: true
    state: started
  loop: "{{ common_interfaces }}"
  when: common_userspace and not ansible_check_mode
