"""The simulated host of chaos and benchmarks, and a crowd of up to 100,000 of them in one process.

A host has a control tunnel to every map server, with WireGuard in Python. It runs the agent's own
components for servers, lookups, subscriptions and registration, so it prefers, hedges, pings and
subscribes again as an agent does. It has no data plane, no interface and no disk::

    crowd = Crowd(socket_in(netns, socket.AF_INET), servers, Environment(cluster_key=key))
    alice = crowd.add(Identity("alice", control_key, data_key, eids, underlay))
    bob = crowd.add(...)
    ...  # Enrol ``identity.enrolment()`` of each.
    await asyncio.gather(crowd.start(alice), crowd.start(bob))
    answer = await crowd.look_up(alice, bob.identity.eids[0], Purpose.CONTACT)
    await crowd.move(bob)  # Alice is notified.

Each host needs underlay addresses of its own, which are local to the socket's namespace and routed
to it. ``members`` has a range for that.

``crowd`` has the socket and the awaitable calls. ``host`` has the logic, which does no I/O, and
``events`` what it reports. ``components`` connects the agent's components, to which ``peers``,
``queries`` and ``dumps`` give their input. ``interface`` and ``tunnel`` are the host's WireGuard.
"""
