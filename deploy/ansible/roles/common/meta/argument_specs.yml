---
argument_specs:
  main:
    short_description: A release of wgmap next to the installed ones, and a WireGuard.
    options: &options
      common_wheelhouse:
        type: path
        required: true
        description: The wheelhouse on the control host, as C(make wheelhouse) names it.
      common_root:
        type: path
        default: /opt/wgmap
        description: Where releases are installed.
      common_keep_releases:
        type: int
        default: 3
        description: How many releases stay on a host.
      common_python:
        type: str
        default: python3
        description: The interpreter on the hosts; the same minor version as the wheelhouse's.
      common_overlay:
        type: list
        elements: str
        required: true
        description: The address space inside the tunnels.
      common_control_prefix:
        type: str
        default: fd77:676d:6170::/64
        description: The /64 that control addresses are derived from; for good.
      common_wireguard:
        type: str
        default: auto
        choices: [auto, kernel, userspace]
        description: Which WireGuard is used.
  validate:
    short_description: The variables, before a host is touched.
    options: *options
  activate:
    short_description: Make the release of the wheelhouse the one in use.
    options: *options
  units:
    short_description: The units and settings that map servers and agents have in common.
    options:
      common_service:
        type: str
        required: true
        description: The service that the settings are for, without its ending.
      common_user:
        type: str
        required: true
        description: The user of the service and of wireguard-go.
      common_interfaces:
        type: list
        elements: str
        required: true
        description: The WireGuard interfaces that it uses.
  outdated:
    short_description: Know whether a service was started before its files were written.
    options:
      common_service: &service
        type: str
        required: true
        description: The service, without its ending.
      common_config:
        type: path
        required: true
        description: Its configuration.
      common_other_files:
        type: list
        elements: path
        description: Further files or links whose change needs a restart.
  restart:
    short_description: Restart a service, and wait until the old run is over.
    options:
      common_service: *service
  previous:
    short_description: Find the release that the hosts of a play go back to.
    options:
      common_wanted:
        type: str
        default: ""
        description: The release; empty, the one that all had in use before.
  stop:
    short_description: Stop a daemon and end its interfaces.
    options:
      common_service: *service
      common_interfaces:
        type: list
        elements: str
        required: true
        description: The interfaces.
  uninstall:
    short_description: Remove everything that a daemon left.
    options:
      common_service:
        type: str
        required: true
        description: The service, without its ending.
      common_user:
        type: str
        required: true
        description: Its user.
      common_config:
        type: path
        required: true
        description: Its configuration.
      common_state_dir:
        type: path
        required: true
        description: Its state.
      common_interfaces:
        type: list
        elements: str
        required: true
        description: Its interfaces.
  remove_shared:
    short_description: Remove the releases and /etc/wgmap, unless a service remains.
    options: {}
  machine:
    short_description: Detect the machine's capabilities.
    options: *options
  facts:
    short_description: Set the facts for other roles and later plays.
    options: {}
  distrust:
    short_description: Refuse to run while a host's facts can override variables.
    options: {}
