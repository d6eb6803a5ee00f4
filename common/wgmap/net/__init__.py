"""Linux networking: netlink, routes, sysctls, and UDP, raw and unix sockets."""
