"""wgmap's own messages that are not LISP: joining, NAT probes and DNS."""
