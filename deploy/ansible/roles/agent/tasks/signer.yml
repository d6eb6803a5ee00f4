---
# Fails unless the control host can sign with the directories agent_checked_dirs.
- name: Validate the signing directories
  ansible.builtin.assert:
    that: agent_checked_dir is abs and agent_checked_dir is directory
    fail_msg: >-
      agent_trust_dir: {{ agent_checked_dir }} is not the absolute path of a directory on the control
      host; restore it, or make it with wgmap trust init
    quiet: true
  loop: "{{ agent_checked_dirs }}"
  loop_control:
    loop_var: agent_checked_dir
  run_once: true

# Without a URL, the command would use the socket of a map server on the control host.
- name: Validate that the control host uses the servers' API
  ansible.builtin.assert:
    that: lookup('ansible.builtin.env', 'WGMAP_SERVER') | length > 0
    fail_msg: >-
      agent_trust_dir: the control host signs, so it must be no map server, and needs the servers'
      API; export WGMAP_SERVER, WGMAP_CA and WGMAP_TOKEN
    quiet: true
  run_once: true
  when: agent_checked_dirs | length > 0
