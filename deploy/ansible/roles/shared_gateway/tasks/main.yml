---
# Installs and configures a machine. It restarts nothing: run.yml does, on one machine at a time.
- name: Inspect the machine  # noqa: var-naming[no-role-prefix]
  wgmap.rollout.machine:
  register: common_machine

- name: Stop at a machine that was retired
  ansible.builtin.fail:
    msg: >-
      shared_gateways: `wgmap-agent disable-shared-gateway` has retired {{ inventory_hostname }}. Take it out of
      the inventory, or let it serve again with -e common_overwrite=true
  when: "'tenants.disabled' in common_machine.files and not common_overwrite | bool"

- name: Provide the gateway key
  ansible.builtin.include_role:
    name: wgmap.rollout.agent
    tasks_from: gateway_key
  vars:
    agent_map_server_group: "{{ shared_gateway_map_server_group }}"
    agent_group_key_file: "{{ shared_gateway_key_file }}"
    agent_key_owner: {kind: gateway, name: "{{ shared_gateway_name }}", field: key, can_change: false}

- name: Collect the servers' certificates
  ansible.builtin.include_tasks: certificates.yml
  when: shared_gateway_asks_servers

- name: Read the operator's own certificates
  ansible.builtin.set_fact:
    shared_gateway_certificates: "{{ lookup('ansible.builtin.file', shared_gateway_ca_file | expanduser) }}"
  when: shared_gateway_ca_file != '' and not shared_gateway_asks_servers

- name: Install the package
  ansible.builtin.include_role:
    name: wgmap.rollout.common
  vars:
    common_package: wgmap-agent
    common_further_packages: "{{ ['dnsmasq-base'] + (['keepalived'] if shared_gateway_interface else []) }}"

- name: Write the configuration
  wgmap.rollout.settings:
    path: /etc/wgmap/tenants.toml
    settings: "{{ shared_gateway_file_parts }}"
    validate: [wgmap-agent, check-config, --tenants]
    overwrite: "{{ common_overwrite }}"

- name: Copy the API's certificates
  ansible.builtin.copy:
    content: "{{ shared_gateway_certificates | trim }}\n"
    dest: /etc/wgmap/tenants.crt
    owner: root
    group: root
    mode: "0600"
  when: shared_gateway_ca_file != ''

# The machine forwards the tenants' ports, so the first rule opens those of all slots.
- name: Open the firewall
  wgmap.rollout.firewall:
    owner: wgmap-tenants
    rules:
      - {interface: wgmap-t+, forward: true}
      - protocol: vrrp
        sources: "{{ shared_gateway_other_machines | wgmap.rollout.addresses(hostvars) }}"
  when: common_firewall | bool

- name: Add the gateway, and this machine's token
  ansible.builtin.include_tasks: enrol.yml
  when: not ansible_check_mode
