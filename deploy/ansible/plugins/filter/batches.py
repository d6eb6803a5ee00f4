"""A filter that divides hosts into batches, for plays that must not use ``serial``.

Ansible ends a playbook when all hosts of a ``serial`` batch fail, and a batch may be one customer's
router. An include that loops over its host's batch number also runs one batch after the other,
because Ansible includes the tasks once for each distinct item. It ends nothing.
"""

from __future__ import annotations

from itertools import accumulate, chain, repeat

DOCUMENTATION = """
name: batch_number
positional: hosts, sizes
short_description: Return the number of a host's batch
description:
  - Divides hosts as the keyword C(serial) does.
options:
  _input:
    description: The host's name.
    type: str
    required: true
  hosts:
    description: The names of all hosts, in order.
    type: list
    elements: str
    required: true
  sizes:
    description: A number or a percentage; or a list of these, whose last one is repeated.
    type: raw
    required: true
"""

EXAMPLES = """
batch: "{{ inventory_hostname | wgmap.rollout.batch_number(ansible_play_hosts, '20%') }}"
"""

RETURN = """
_value:
  description: The number, from 1.
  type: int
"""


def batch_number(host: str, hosts: list[str], sizes: int | str | list[int | str]) -> int:
    """Return the number of the batch that has ``host``, from 1. No batch is empty."""
    listed = [sizes] if isinstance(sizes, int | str) else sizes
    counts = [max(1, _count(str(size), len(hosts))) for size in listed]
    ends = accumulate(chain(counts, repeat(counts[-1])))
    position = hosts.index(host)
    return next(number for number, end in enumerate(ends, 1) if position < end)


def _count(size: str, total: int) -> int:
    return int(size[:-1]) * total // 100 if size.endswith("%") else int(size)


class FilterModule:
    """The entry point through which Ansible finds the filters."""

    def filters(self) -> dict[str, object]:
        """Return the filters by name."""
        return {"batch_number": batch_number}
