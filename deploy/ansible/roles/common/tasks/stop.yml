---
- name: List the units
  ansible.builtin.command:
    argv: [systemctl, list-units, --all, --plain, --no-legend, "{{ common_service }}*"]
  register: common_units
  changed_when: false
  check_mode: false

- name: Stop the units
  ansible.builtin.systemd_service:
    name: "{{ item }}"
    enabled: false
    state: stopped
  loop: "{{ common_units.stdout_lines | map('split') | map('first') | select('match', '^wgmap') }}"

- name: Remove the kernel's WireGuard interfaces
  ansible.builtin.command:
    argv: [ip, link, del, "{{ item }}"]
  loop: "{{ common_interfaces }}"
  register: common_deleted
  changed_when: common_deleted.rc == 0
  failed_when: common_deleted.rc not in [0, 1]

- name: List the tables of nftables
  ansible.builtin.command:
    argv: [nft, list, tables]
  register: common_tables
  changed_when: false
  check_mode: false
  failed_when: common_tables.rc not in [0, 2]  # 2: there is no nft

- name: Remove the tables that outlive the daemons, as their tunnels do
  ansible.builtin.command:
    cmd: nft delete {{ item }}
  loop: "{{ common_tables.stdout_lines | select('search', ' ' ~ common_daemon_tables[common_service]) }}"
  changed_when: true
