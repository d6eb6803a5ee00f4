"""The ``wgmap-agent`` command: runs the agent, joins a cluster, and queries a running agent."""
