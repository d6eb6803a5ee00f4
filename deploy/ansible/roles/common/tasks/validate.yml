---
- name: Set the common facts
  ansible.builtin.import_tasks: facts.yml

- name: Validate the common variables
  ansible.builtin.assert:
    that: common_wrong | length == 0
    fail_msg: "{{ common_wrong | join('; ') }}"
    quiet: true
  vars:
    common_wrong: >-
      {{ {'common_overlay': common_overlay, 'common_repository_key': common_repository_key,
          'common_metrics_networks': common_metrics_networks} | wgmap.rollout.wrong_settings
         + (['common_repository_key: common_repository needs it']
            if common_repository and not common_repository_key else []) }}
