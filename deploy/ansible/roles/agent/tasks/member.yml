---
# Sets up what a member of a group runs besides the agent, and removes what it no longer needs.
- name: Serve the group's devices
  when: agent_has_devices and not ansible_check_mode and (agent_status.stdout | from_json).registered
  block:
    - name: Enable the gateway and its resolver
      ansible.builtin.command:
        argv: [wgmap-agent, enable-gateway, --json]
        stdin: "{{ lookup('ansible.builtin.file', agent_group_key_file) }}"
      register: agent_enabled
      changed_when: agent_enabled.rc == 0 and (agent_enabled.stdout | from_json).changed
      throttle: 1  # It may restart the agent, and another member serves meanwhile.
      no_log: true
  rescue:
    # no_log hides the whole result. Standard error never contains the key.
    - name: Report why the gateway does not run
      ansible.builtin.fail:
        msg: "{{ inventory_hostname }}: {{ agent_enabled.stderr | default('') or agent_enabled.msg }}"

- name: Stop serving devices
  when: not agent_is_gateway and agent_gateway_key | basename in common_machine.files
  block:
    - name: Stop the gateway's resolver and interface
      ansible.builtin.systemd_service:
        name: "{{ item }}"
        state: stopped
        enabled: false
      loop: [wgmap-agent-dns, wgmap-agent-wg@wgm-gateway]

    - name: Remove the gateway's files
      ansible.builtin.file:
        path: "{{ item }}"
        state: absent
      loop:
        - /etc/wgmap/dnsmasq.conf
        - /etc/systemd/system/wgmap-agent.service.d/30-gateway.conf
        - "{{ agent_preshared_keys }}"
        - "{{ agent_gateway_key }}"

- name: Set up or remove keepalived
  ansible.builtin.include_tasks: vrrp.yml
  vars:
    agent_vrrp: {unit: wgmap-agent-vrrp, file: keepalived.conf, is_wanted: "{{ agent_has_vrrp }}", failed_checks: 2}
