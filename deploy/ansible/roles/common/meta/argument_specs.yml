---
argument_specs:
  # The action `inventory` checks these for all hosts at once. Under `main`, each host would need a task.
  validate:
    short_description: The Debian packages of wgmap, and what all roles share.
    options:
      common_version:
        type: str
        description: The release that empty machines get, and to which the playbook C(upgrade) brings the others.
      common_packages:
        type: str
        description: The directory on the control host below which C(make packages) has put the packages.
      common_repository:
        type: str
        description: The URL of an apt repository with the packages; empty, they come from the control host.
      common_repository_key:
        type: str
        description: The file C(wgmap.asc) of that repository, on the control host.
      common_overlay:
        type: list
        elements: str
        required: true
        description: The address space inside the tunnels.
      common_control_prefix:
        type: str
        default: fd77:676d:6170::/64
        description: The /64 that control addresses are derived from; for good.
      common_firewall:
        type: bool
        description: Add the rules that wgmap needs to an active ufw or firewalld.
      common_addresses:
        type: list
        elements: str
        description: The addresses from which this machine sends, for the firewalls of the others; empty, its C(ansible_host).
      common_metrics_networks:
        type: list
        elements: str
        description: Networks for which the firewall opens the metrics, besides the machines of the group C(monitoring).
      common_overwrite:
        type: bool
        description: Let the inventory win over values that were set by command. Give it for one run, with C(-e).
