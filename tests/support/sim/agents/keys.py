"""WireGuard keys of simulated machines. They are real, because early messages are encrypted."""

import functools
import hashlib
import random

from wgmap.wg.keys import KEY_BYTES, PrivateKey

DATA_KEYS = 1_200


def key_of(number: int) -> PrivateKey:
    """Return a data key. A greater number has a greater public key."""
    return _data_keys()[number]


@functools.cache
def control_key_of(name: str) -> PrivateKey:
    """Return the control key of the host or map server with this name."""
    return PrivateKey(hashlib.sha256(name.encode()).digest())


@functools.cache
def _data_keys() -> list[PrivateKey]:
    rng = random.Random(18)
    keys = [PrivateKey(rng.randbytes(KEY_BYTES)) for _ in range(DATA_KEYS)]
    return sorted(keys, key=lambda key: key.public)
