---
argument_specs:
  # The action `inventory` checks these for all hosts at once. Under `main`, each host would need a task.
  validate:
    short_description: A map server, installed and configured, not yet started.
    options:
      map_server_name:
        type: str
        description: Its name in the cluster; the default is the inventory's name.
      map_server_endpoints:
        type: list
        elements: str
        description: Up to four addresses or DNS names at which agents and servers reach it, each HOST or HOST:PORT.
      map_server_staleness_s:
        type: float
        default: 1.0
        description: No authoritative answer is older, in seconds (0.1 to 60).
      map_server_responders:
        type: int
        default: 0
        description: Number of processes that answer the agents (1 to 8); 0 leaves the server its default of one.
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
        description: PEM file on the control host with the server's client certificate for etcd. Its common name is the etcd user, so give each server its own.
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
      map_server_backups_keep:
        type: int
        default: 7
        description: Number of daily backups that each server keeps; 0, none are taken.
      map_server_backups_encrypt_to:
        type: str
        default: ""
        description: WireGuard public key to which they are encrypted; empty, that of C(.wgmap/backup.key), or else that in use. Without any, they are readable.
      map_server_metrics:
        type: str
        description: The metrics listener, ADDRESS:PORT or the path of a socket; empty disables it.
      map_server_admin:
        type: dict
        description: The keys of the section [admin], for the API and the web UI. A missing certificate is made. An empty dictionary closes the API.
      map_server_oidc:
        type: dict
        default: {}
        description: The keys of the section [admin.oidc], for signing in to the API; roles is a list.
      map_server_users:
        type: dict
        default: {}
        description: The keys of the section [admin.users], with which the owners of devices sign in.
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
      map_server_api_networks:
        type: list
        elements: str
        default: []
        description: Networks for which the firewall opens the API and the web UI, besides the shared gateways' machines.
