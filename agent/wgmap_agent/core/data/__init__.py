"""The half of the core that keeps the tunnels to other agents. Start with ``tunnel``."""
