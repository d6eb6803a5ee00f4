---
# Each task runs once for all hosts, because Ansible would fork a process for each of them.
- name: Distrust the hosts' facts
  ansible.builtin.import_tasks: distrust.yml

- name: Read the variables of all hosts
  wgmap.rollout.inventory:
    validate: "{{ common_validates | default(false) }}"
  run_once: true
  register: common_inventory

# Other roles and later plays use these facts.
- name: Set the common facts
  ansible.builtin.set_fact:
    common_version: "{{ item.value.common_version }}"
    common_overlay: "{{ item.value.common_overlay }}"
    common_control_prefix: "{{ item.value.common_control_prefix }}"
    common_firewall: "{{ item.value.common_firewall }}"
    common_overwrite: "{{ item.value.common_overwrite }}"
    common_metrics_sources: "{{ item.value.common_metrics_sources }}"
  loop: "{{ common_inventory.facts | dict2items }}"
  loop_control:
    label: "{{ item.key }}"
  delegate_to: "{{ item.key }}"
  delegate_facts: true
  run_once: true
