"""A real etcd for labs and tests. Start reading at ``cluster.EtcdCluster``."""
