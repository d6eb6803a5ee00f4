"""The command line ``wgmap-agent``."""
