"""DNS on a host: the names of peers, and those of the map servers. Start with ``service``."""
