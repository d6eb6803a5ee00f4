"""The kernel's reassembly queues for IPv6 fragments: its own, and that of conntrack."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from support.lab import Lab

STORES = "net.ipv6.ip6frag", "net.netfilter.nf_conntrack_frag6"


@contextmanager
def full_reassembly_queues(lab: Lab, *namespaces: str) -> Iterator[None]:
    """Make IPv6 reassembly refuse every fragment during the block, as it does under a flood."""
    # The kernel keeps the low threshold at or below the high one.
    names = [f"{store}_{bound}_thresh" for store in STORES for bound in ("low", "high")]
    with ExitStack() as stack:
        for netns in namespaces:
            settings = lab.run(netns, "sysctl", "-e", *names).replace(" ", "").split()
            stack.callback(lab.run, netns, "sysctl", "-w", *reversed(settings))
            lab.run(netns, "sysctl", "-ew", *(f"{name}=0" for name in names))
        yield
