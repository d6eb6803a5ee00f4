---
# Release 0.3 reads only version 1, and its status does not name the version.
- name: Refuse a release that cannot read the cluster's state
  ansible.builtin.assert:
    that: >-
      common_version is not match('0[.]3[.]')
      or (map_server_status | wgmap.rollout.printed_status).format_version | default(1) == 1
    fail_msg: >-
      common_version: the cluster has used a feature that release {{ common_version }} lacks, such as a slot above 999
      on a shared gateway, or more than 4,096 tenants. It cannot return to that release, and nothing was changed.
    quiet: true
