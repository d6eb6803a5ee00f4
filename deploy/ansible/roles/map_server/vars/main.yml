---
# The server's copies of the credentials for etcd.
map_server_etcd_dir: /etc/wgmap/etcd
