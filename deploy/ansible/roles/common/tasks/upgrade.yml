---
# Replaces the package that prepare_upgrade.yml has fetched, which restarts the unit common_unit.
- name: Install the release
  wgmap.rollout.packages:
    names: ["{{ common_choice.apt_name }}"]
  register: common_upgraded

# An interrupted run may have installed the release, and left the old process running.
- name: Restart the daemon with the release
  wgmap.rollout.unit:
    name: "{{ common_unit }}"
    state: restarted
  when: common_upgraded is not changed and common_runs != common_version
