---
# Three map servers, and two agents. Everything else has a default:
# see docs/reference/ansible.md.
all:
  vars:
    # ansible_user: admin
    common_wheelhouse: /path/to/dist/wgmap-wheelhouse-0.3.0-cp311-linux_x86_64.tar
    common_overlay: [10.66.0.0/16, "fd66::/64"]
  children:
    map_servers:
      # To keep the log in an existing etcd, see docs/ansible.md:
      # vars:
      #   map_server_etcd_endpoints: [etcd1.example.net, etcd2.example.net, etcd3.example.net]
      #   map_server_etcd_ca: /path/to/etcd-ca.pem
      #   map_server_etcd_certificate: /path/to/wgmap.pem
      #   map_server_etcd_key: /path/to/wgmap.key
      hosts:
        ms1: {ansible_host: 198.51.100.1}
        ms2: {ansible_host: 198.51.100.2}
        ms3:
          ansible_host: 198.51.100.3
          map_server_endpoints: [ms3.example.net, "2001:db8::3"]  # instead of ansible_host
    agents:
      # For access rules, see docs/ansible.md:
      # vars:
      #   agent_policy: /path/to/policy.toml
      hosts:
        web1: {ansible_host: 203.0.113.11}  # gets the next free addresses
        web2:
          ansible_host: 203.0.113.12
          agent_prefixes: [10.66.2.1/32, "fd66::2:1/128"]
