"""A simulator for agents: their real core on fake hosts, in simulated time.

Start with ``lab``, which puts the other modules together:

- ``world``: the clock and its timers
- ``network``, ``nat``: the underlay, with delay, loss, path MTUs, blocked pairs and NATs
- ``wireguard``, ``kernel``, ``application``: the parts of a host
- ``host``, ``loop``: an agent's machine, and the only code that constructs an ``Agent``
- ``member``, ``gateway``: a host that serves devices, and the code that runs its real ``Gateway``
- ``device``: a machine with stock WireGuard
- ``server``: a map server's machine, with its relay and its answers to NAT probes
- ``cluster``: the real responder on that machine, and the real state machine behind it
- ``signing``, ``thief``: the real signer of a tenant, and an attacker with root on the servers
"""
