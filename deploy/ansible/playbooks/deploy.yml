---
# Deploys a cluster and its agents on empty machines. A second run changes nothing.
- name: Bring up the map servers
  import_playbook: servers.yml

- name: Bring up the agents
  import_playbook: agents.yml
