"""The wire format of the LISP control plane (RFC 9301, RFC 8060). No I/O."""
