"""The resources that a worker may use, by its number of slots."""

INOTIFY_INSTANCES_PER_USER = 8


def unit_settings(slots: int) -> dict[str, str]:
    """Return the limits of a worker's unit, by the names of systemd's settings."""
    return {"MemoryMax": f"{512 + 64 * slots}M"}
