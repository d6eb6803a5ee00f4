---
# Runs keepalived as agent_vrrp describes. It has a unit and a file of its own, so the machine's own
# keepalived stays as it is.
- name: Run keepalived
  when: agent_vrrp.is_wanted
  block:
    - name: Write the configuration of keepalived
      ansible.builtin.template:
        src: keepalived.conf.j2
        dest: /etc/wgmap/{{ agent_vrrp.file }}
        owner: root
        group: root
        mode: "0644"
        validate: keepalived --config-test --use-file=%s

    - name: Start keepalived, or restart it with a change
      wgmap.rollout.unit:
        name: "{{ agent_vrrp.unit }}"
        files: ["/etc/wgmap/{{ agent_vrrp.file }}"]
        state: current
      throttle: 1  # Another member takes the address meanwhile.

- name: Remove keepalived
  when: not agent_vrrp.is_wanted and agent_vrrp.file in common_machine.files
  block:
    - name: Stop keepalived
      ansible.builtin.systemd_service:
        name: "{{ agent_vrrp.unit }}"
        enabled: false
        state: stopped

    - name: Remove the configuration of keepalived
      ansible.builtin.file:
        path: /etc/wgmap/{{ agent_vrrp.file }}
        state: absent
