---
# Runs agent_companion, an entry of agent_companions. It has a unit and a file of its own, so the
# host's own dnsmasq or keepalived stays as it is.
- name: Install {{ agent_companion.package }}
  ansible.builtin.apt:
    name: "{{ agent_companion.package }}"
    state: present
    install_recommends: false
    update_cache: true
    cache_valid_time: 3600
  when: agent_companion.package ~ ' installed' not in common_dpkg.stdout_lines | default([])

- name: Write the configuration of {{ agent_companion.program }}
  ansible.builtin.template:
    src: "{{ agent_companion.program }}.conf.j2"
    dest: "{{ agent_companion.config }}"
    owner: root
    group: root
    mode: "0644"
    validate: "{{ agent_companion.validate }}"

- name: Write the unit of {{ agent_companion.program }}
  ansible.builtin.template:
    src: "{{ agent_companion.program }}.service.j2"
    dest: /etc/systemd/system/{{ agent_companion.service }}.service
    owner: root
    group: root
    mode: "0644"

- name: Run {{ agent_companion.program }}
  when: not ansible_check_mode
  vars:
    common_service: "{{ agent_companion.service }}"
    common_config: "{{ agent_companion.config }}"
  block:
    - name: Start {{ agent_companion.program }}
      ansible.builtin.systemd_service:
        name: "{{ common_service }}.service"
        daemon_reload: true
        enabled: true
        state: started

    - name: Check whether it needs a restart
      ansible.builtin.include_role:
        name: wgmap.rollout.common
        tasks_from: outdated

    - name: Restart {{ agent_companion.program }}
      ansible.builtin.systemd_service:
        name: "{{ common_service }}.service"
        state: restarted
      throttle: 1  # Another member takes the address meanwhile.
      when: common_outdated
