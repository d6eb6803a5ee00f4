---
- name: Install the tenants' resolver
  ansible.builtin.apt:
    name: dnsmasq-base
    state: present
    install_recommends: false
    update_cache: true
    cache_valid_time: 3600
  when: "'dnsmasq-base installed' not in common_dpkg.stdout_lines"

- name: Create the directory of the configuration
  ansible.builtin.file:
    path: /etc/wgmap
    state: directory
    owner: root
    group: root
    mode: "0755"

- name: Provide the gateway key
  ansible.builtin.include_role:
    name: wgmap.rollout.agent
    tasks_from: gateway_key
  vars:
    agent_group_key_file: "{{ shared_gateway_key_file }}"

- name: Add the gateway, and this machine's token
  ansible.builtin.include_tasks: enrol.yml
  when: not ansible_check_mode

- name: Copy the key and the API's certificates
  ansible.builtin.copy:
    src: "{{ item.src }}"
    dest: /etc/wgmap/{{ item.name }}
    owner: root
    group: root
    mode: "0600"
  loop:
    - {src: "{{ shared_gateway_key_file }}", name: tenants.key}
    - {src: "{{ shared_gateway_ca_file }}", name: tenants.crt}
  diff: false
  when: item.src != ''

- name: Write the configuration
  ansible.builtin.template:
    src: tenants.toml.j2
    dest: /etc/wgmap/tenants.toml
    owner: root
    group: root
    mode: "0600"

- name: Write the units
  ansible.builtin.template:
    src: "{{ item.template }}.service.j2"
    dest: /etc/systemd/system/{{ item.name }}.service
    owner: root
    group: root
    mode: "0644"
  loop: "{{ shared_gateway_units }}"
  vars:
    shared_gateway_program: "{{ item.program }}"

- name: Run the supervisor
  ansible.builtin.include_tasks: start.yml
  when: not ansible_check_mode

- name: Set up or remove keepalived
  ansible.builtin.include_role:
    name: wgmap.rollout.agent
    tasks_from: "{{ 'companion' if shared_gateway_interface else 'remove_companion' }}"
  vars:
    agent_companion: "{{ shared_gateway_keepalived }}"
    agent_group_address: "{{ shared_gateway_address }}"
    agent_group_interface: "{{ shared_gateway_interface }}"
    agent_group_vrrp_id: "{{ shared_gateway_vrrp_id }}"
    # The check asks no tenant's agent: one tenant could otherwise make all others fail over.
    agent_group_check: /usr/bin/systemctl --quiet is-active wgmap-tenants
