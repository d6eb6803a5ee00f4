"""The kernel's limit on a user's inotify instances, which ends a lab with many wireguard-go."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path


@contextmanager
def raised_inotify_limit(count: int) -> Iterator[None]:
    """Raise the inotify limit for ``count`` more wireguard-go processes, which need one each."""
    limit = Path("/proc/sys/fs/inotify/max_user_instances")
    before = int(limit.read_text())
    limit.write_text(str(before + count))
    try:
        yield
    finally:
        limit.write_text(str(before))
