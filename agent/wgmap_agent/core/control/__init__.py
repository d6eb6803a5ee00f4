"""The half of the core that talks to the map servers. Start with ``servers`` and ``lookups``."""
