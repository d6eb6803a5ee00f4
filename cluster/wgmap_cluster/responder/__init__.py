"""The responder: the process of a map server that talks to agents.

It is a LISP Map-Server and Map-Resolver (RFC 9301) with publish/subscribe (RFC 9437). It answers
from its own copy of the replicated state, which the replica process streams to it.

``runner`` reads the sockets and passes each datagram to ``service.Service``, which dispatches it:

- **Lookup** (Map-Request): ``lookups.Lookups.serve`` sends the Map-Reply.
- **Registration** (Map-Register): ``registrations.Registrations.serve`` validates it, has the
  replica commit it, and then acknowledges it.
- **Check**: ``checks.Checks.serve`` returns the stamps of an agent's peers, subscribes it to them,
  and renews its registration.
- **Notification** (Map-Notify): ``notifier.Notifier`` chooses the recipients, in ``on_lookup``
  and ``on_changes``. ``outbox.Outboxes`` retransmits that of a change until it is acknowledged.
  ``receipts`` measures those of lookups, and ``contacts`` lists them for operators.
- **Revocation**: it arrives as a row of the change stream, in ``StreamConsumer.apply``. From
  then on ``tables.Tables.peer_at`` rejects the peer, and ``Notifier._queue_revocations`` informs
  the agents. An agent that was offline catches up in ``Outboxes.on_agent_message``. ``unconfirmed``
  has the hosts that have yet to confirm it. The decision itself is made by the state machine, in
  ``wgmap_cluster.state``.

Under a policy, ``verdicts`` decides what each answer and notification may contain.
``policy_recheck`` finds the agents that must be notified of a change of the rules.

``holders`` serves the heartbeats of the members of groups. ``devices`` answers gateways, which
poll ``change_feed`` when ``notifier`` tells them of a change.

``joining`` serves hosts with an invitation, ``reports`` hosts that follow their settings, ``dns``
name queries, ``searches`` hosts that look for the cluster, and ``reflector`` NAT probes. The
answers to probes carry ``cookies``, which prove the endpoints in a registration.

A server may have several responders, each for a *shard* of the tenants (``stream.shards``). The
first one reads the sockets, and ``handover`` passes the other shards' datagrams on.

The other modules support these: ``tables`` (prefix matching), ``answers`` (record encoding),
``subscriptions`` and ``negative_subscriptions``, ``limits``, ``shares``, ``backlog``,
``early_drop``, ``floods`` and ``log_gate`` (overload), and ``actions`` (the service's outputs).

Terms:

- An *EID* is an overlay address, and an *RLOC* or *locator* is an underlay endpoint.
- A *plain LISP client* is a third-party LISP router. It has no WireGuard keys and runs no agent.
- A *subject* is the topic of a notification: a peer, the set of map servers, or the revocations.
- Peers and agents are identified by their peer number.
- A prefix is ``bytes``: the length, then the address. A ``Place`` is ``(tenant, prefix)``.
"""
