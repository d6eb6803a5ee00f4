"""The lab: map servers and agents in network namespaces. Start reading at ``lab.Lab``."""
