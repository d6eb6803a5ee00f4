---
- name: Distrust the hosts' facts
  ansible.builtin.import_tasks: distrust.yml

# Other roles and later plays use these facts.
- name: Set the common facts
  ansible.builtin.set_fact:
    common_version: "{{ common_version | string }}"
    common_overlay: "{{ common_overlay }}"
    common_control_prefix: "{{ common_control_prefix }}"
    common_firewall: "{{ common_firewall | bool }}"
    common_overwrite: "{{ common_overwrite | bool }}"
    common_metrics_sources: >-
      {{ groups.monitoring | default([]) | wgmap.rollout.addresses(hostvars) + common_metrics_networks }}
