"""wgmap's own messages that are not LISP: joining, following, NAT probes and DNS."""
