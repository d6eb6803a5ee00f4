---
- name: Read the list of map servers
  ansible.builtin.include_tasks: servers.yml
  when: agent_answers is not defined

- name: Write the configuration
  ansible.builtin.template:
    src: agent.toml.j2
    dest: "{{ agent_config }}"
    owner: root
    group: "{{ agent_user }}"
    mode: "0640"
  when: agent_answers | length > 0

# Nothing switches forwarding off again, because other programs may have come to need it.
- name: Switch IP forwarding on, also after a reboot
  ansible.builtin.command:
    argv: ["{{ common_bin }}/wgmap-agent", enable-forwarding, --json, "--ip-version={{ item }}"]
  loop: "{{ agent_forwarded_versions }}"
  register: agent_forwarding
  changed_when: agent_forwarding.rc == 0 and (agent_forwarding.stdout | from_json).changed

- name: Write the systemd unit
  ansible.builtin.template:
    src: wgmap-agent.service.j2
    dest: /etc/systemd/system/wgmap-agent.service
    owner: root
    group: root
    mode: "0644"

- name: Write the unit that guards the use of an exit node during a boot
  ansible.builtin.template:
    src: guard.service.j2
    dest: /etc/systemd/system/wgmap-agent-guard.service
    owner: root
    group: root
    mode: "0644"

# The directory in /etc exists only with polkitd, which may be installed later.
- name: Let the agent configure systemd-resolved
  ansible.builtin.template:
    src: polkit.rules.j2
    dest: /usr/share/polkit-1/rules.d/50-wgmap-agent.rules
    owner: root
    group: root
    mode: "0644"

- name: Write the shared units
  ansible.builtin.include_role:
    name: wgmap.rollout.common
    tasks_from: units
  vars:
    common_service: wgmap-agent
    common_user: "{{ agent_user }}"
    common_interfaces: "{{ agent_wireguard_interfaces }}"
