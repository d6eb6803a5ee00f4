---
# systemd would wait for ever for a service that does not become ready. So the caller waits
# instead, with a timeout and an explanation.
- name: Identify the running process
  ansible.builtin.command:
    argv: [systemctl, show, --property=InvocationID, --value, "{{ common_service }}.service"]
  register: common_run
  changed_when: false

- name: Restart the service
  ansible.builtin.systemd_service:
    name: "{{ common_service }}.service"
    daemon_reload: true
    state: restarted
    no_block: true

- name: Wait until the old process has exited
  ansible.builtin.command:
    argv: [systemctl, show, --property=InvocationID, --value, "{{ common_service }}.service"]
  register: common_next_run
  changed_when: false
  until: common_next_run.stdout not in ['', common_run.stdout]
  retries: 60
  delay: 1
