---
argument_specs:
  main:
    short_description: A map server, installed and configured, not yet started.
    options: &options
      map_server_release_dir:
        type: path
        description: Which release an upgrade brings into use; the default is the wheelhouse's.
      map_server_name:
        type: str
        description: Its name in the cluster; the default is the inventory's name.
      map_server_endpoints:
        type: list
        elements: str
        description: Up to four addresses or DNS names at which agents and servers reach it, each HOST or HOST:PORT.
      map_server_state_dir:
        type: path
        default: /var/lib/wgmap
        description: Its log, snapshots and keys.
      map_server_user:
        type: str
        default: wgmap-server
        description: The user that runs it.
      map_server_config:
        type: path
        default: /etc/wgmap/server.toml
        description: Its configuration.
      map_server_staleness_s:
        type: float
        default: 1.0
        description: No authoritative answer is older, in seconds (0.1 to 60).
      map_server_etcd_endpoints:
        type: list
        elements: str
        default: []
        description: Members of an existing etcd, each HOST or HOST:PORT. Without any, the servers replicate the log themselves.
      map_server_etcd_prefix:
        type: str
        default: /wgmap/
        description: Prefix of the cluster's keys in etcd.
      map_server_etcd_ca:
        type: str
        default: ""
        description: PEM file on the control host with the authority of etcd's certificates.
      map_server_etcd_certificate:
        type: str
        default: ""
        description: PEM file on the control host with the server's client certificate for etcd.
      map_server_etcd_key:
        type: str
        default: ""
        description: PEM file on the control host with that certificate's key; it may be encrypted with Ansible Vault.
      map_server_mesh_port:
        type: int
        default: 51821
        description: UDP port of the mesh between servers.
      map_server_control_port:
        type: int
        default: 51822
        description: UDP port of the control tunnels.
      map_server_also_port:
        type: int
        default: 0
        description: A second UDP port of the control tunnels, such as 443; 0 for none.
      map_server_tls_port:
        type: int
        default: 0
        description: TCP port for agents whose networks block all UDP, normally 443; 0 for none.
      map_server_relay:
        type: bool
        default: true
        description: Relay packets between agents whose NATs allow no direct path.
      map_server_relay_ports:
        type: list
        elements: int
        default: [51820]
        description: Data ports of the agents that the server relays for.
      map_server_raft_port:
        type: int
        default: 4343
        description: TCP port of the log inside the mesh.
      map_server_mesh_interface:
        type: str
        default: wgm-mesh
        description: Interface of the mesh.
      map_server_control_interface:
        type: str
        default: wgm-ctl
        description: Interface of the control tunnels.
      map_server_backups_keep:
        type: int
        default: 7
        description: Number of daily backups that each server keeps; 0, none are taken.
      map_server_backups_encrypt_to:
        type: str
        default: ""
        description: WireGuard public key to which they are encrypted; empty, they are readable.
      map_server_metrics:
        type: str
        default: ""
        description: Where Prometheus asks, ADDRESS:PORT or the path of a socket; empty, nowhere.
      map_server_admin:
        type: dict
        default: {}
        description: The keys of the section [admin], for the API over TLS; you provide its files.
      map_server_oidc:
        type: dict
        default: {}
        description: The keys of the section [admin.oidc], for signing in to the API; roles is a list.
      map_server_group:
        type: str
        default: map_servers
        description: The inventory's group of all members.
      map_server_ready_timeout_s:
        type: int
        default: 120
        description: How long a step waits for a server, in seconds.
      map_server_disk_mb:
        type: int
        default: 512
        description: An upgrade stops if the state directory has fewer free MiB.
      map_server_unreachable:
        type: list
        elements: str
        default: []
        description: Servers that are known to be away, and are not waited for.
      map_server_expected_releases:
        type: dict
        default: {}
        description: Releases that servers must run to be well, by their names.
  validate:
    short_description: The variables, before a host is touched.
    options: *options
  found:
    short_description: Found a cluster, if every server of the inventory is known to be empty.
    options: *options
  configure:
    short_description: Configuration and units.
    options: *options
  start:
    short_description: Start it if it is a member, and wait until it answers.
    options: *options
  healthy:
    short_description: Wait until the whole cluster is well.
    options: *options
  apply:
    short_description: Bring a change into use on a running server, between two looks at the cluster.
    options: *options
  transfer:
    short_description: Let another server lead, unless the log is in etcd.
    options: *options
  upgrade:
    short_description: Bring another release into use.
    options: *options
  revive:
    short_description: Go back to the previous release where the present one does not serve.
    options: *options
  join:
    short_description: Join the cluster of the other servers, unless it is a member.
    options: *options
  remove:
    short_description: Have the other servers remove it from the cluster.
    options: *options
  wipe:
    short_description: Stop it and delete its state.
    options: *options
  unseal:
    short_description: Take its keys out of a backup (map_server_backup, map_server_backup_key).
    options: *options
  restore:
    short_description: Put a backup into an empty cluster (map_server_backup, map_server_backup_key, map_server_revoked).
    options: *options
  uninstall:
    short_description: Remove it with its state and keys.
    options: *options
