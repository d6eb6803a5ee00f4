---
- name: Inspect the machine  # noqa: var-naming[no-role-prefix]
  wgmap.rollout.machine:
  register: common_machine

- name: Fail if a host of a signed tenant trusts the servers
  ansible.builtin.assert:
    that: common_machine.agent.has_certificate
    fail_msg: >-
      {{ inventory_hostname }} has joined without a certificate, and so trusts the servers;
      uninstall it, run wgmap peer delete, and deploy again
    quiet: true
  when: agent_trust_dir != '' and common_machine.agent.control_key != ''

- name: Provide the gateway key
  ansible.builtin.include_tasks: gateway_key.yml
  vars:
    # compare.yml refuses another key while the group has devices.
    agent_key_owner:
      {kind: group, tenant: "{{ agent_tenant }}", name: "{{ agent_group }}", field: gateway_key, can_change: true}
  when: agent_has_devices

- name: Read the addresses of this session
  ansible.builtin.command: printenv SSH_CONNECTION
  become: false
  register: agent_session
  changed_when: false
  failed_when: false
  check_mode: false
  when: common_machine.agent.control_key == ''

# Once the host has joined, the session may come through a tunnel.
- name: Fail if the overlay would cut this session off
  ansible.builtin.assert:
    that: >-
      not agent_client | wgmap.rollout.is_within(agent_overlay) or agent_client
      | wgmap.rollout.is_within(agent_unhidden + agent_prefixes + agent_group_prefixes)
    fail_msg: >-
      Ansible comes from {{ agent_client }}, which agent_overlay would hide from
      {{ inventory_hostname }}: name its network in agent_local_networks
    quiet: true
  vars:
    agent_client: "{{ agent_session.stdout.split() | first }}"
    agent_unhidden: "{{ agent_local_networks | default([]) }}"
  when: agent_session.rc | default(1) == 0

- name: Install the package
  ansible.builtin.include_role:
    name: wgmap.rollout.common
  vars:
    common_package: wgmap-agent
    common_further_packages: >-
      {{ (['dnsmasq-base'] if agent_has_devices else []) + (['keepalived'] if agent_has_vrrp else []) }}

- name: Describe the peer that the inventory defines
  ansible.builtin.set_fact:
    agent_record:
      name: "{{ agent_name | string }}"
      path: "{{ agent_path }}"
      control_key: "{{ common_machine.agent.control_key | string }}"
      trust_dir: "{{ agent_trust_dir }}"
      tenant: "{{ agent_tenant }}"
      instance_id: "{{ agent_instance_id }}"
      overlay: "{{ agent_overlay }}"
      domain: "{{ agent_domain }}"
      prefixes: "{{ agent_prefixes }}"
      allowed_endpoints: "{{ agent_allowed_endpoints }}"
      tags: "{{ agent_tags }}"
      exit: "{{ agent_exit | bool }}"
      policy: "{{ agent_policy }}"
      policy_text: "{{ agent_policy and lookup('ansible.builtin.file', agent_policy) }}"
      group:
        name: "{{ agent_group }}"
        prefixes: "{{ agent_group_prefixes }}"
        address: "{{ agent_group_address }}"
        key: "{{ agent_group_public_key if agent_has_devices else '' }}"
        port: "{{ agent_group_port }}"
        exit: "{{ agent_group_exit | bool }}"
        tags: "{{ agent_group_tags }}"
