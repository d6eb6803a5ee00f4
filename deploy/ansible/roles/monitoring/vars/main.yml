---
monitoring_server_targets: >-
  {{ groups[monitoring_map_server_group] | default([]) | wgmap.rollout.scrape_targets(hostvars, 'map_server_metrics') }}
monitoring_agent_targets: >-
  {{ groups[monitoring_agent_group] | default([]) | wgmap.rollout.scrape_targets(hostvars, 'agent_metrics') }}
monitoring_unscraped_servers: >-
  {{ groups[monitoring_map_server_group] | default([]) | difference(monitoring_server_targets | map(attribute='labels.instance')) }}
monitoring_unscraped_agents: >-
  {{ groups[monitoring_agent_group] | default([]) | difference(monitoring_agent_targets | map(attribute='labels.instance')) }}
monitoring_signature: "# Written by the role wgmap.rollout.monitoring."

# Constants of wgmap. tests/deploy/test_monitoring.py fails when one differs from the code.
monitoring_limits:
  lag_entries: 5000 # a server that is further behind may need a whole snapshot
  free_bytes: 268435456 # room for the Raft log and its snapshots
  fsync_s: 0.1 # a longer fsync is counted as slow
  lookup_s: 0.1 # an agent repeats a lookup after this time
  stale_s: 1.0 # an agent does not accept a confirmation that arrives later than this

# In summaries and legends, <label> is the value of a label. Each alert has a runbook in docs/runbooks.md.
monitoring_rules:
  WgmapControlPlaneDown:
    expr: sum(up{job="wgmap-server"}) == 0 or absent(up{job="wgmap-server"})
    for: 1m
    severity: critical
    summary: Prometheus reaches no map server.
    impact: Hosts can set up tunnels only to peers that they already know. Established tunnels keep working.
  WgmapNoLeader:
    # On etcd, WgmapEtcdNotWritable reports this with the right runbook.
    expr: max(wgmap_server_has_leader unless wgmap_server_etcd_writable) == 0
    for: 30s
    severity: critical
    summary: The map servers have no leader.
    impact: Enrolment, registration and revocation are blocked. Established tunnels keep working.
  WgmapMapServerDown:
    expr: up{job="wgmap-server"} == 0
    for: 1m
    severity: warning
    summary: Prometheus cannot reach map server <instance>.
    impact: Agents use the other servers. The cluster tolerates one failure fewer.
  WgmapMapServerNotReady:
    expr: wgmap_server_ready == 0
    for: 1m
    severity: warning
    summary: <instance> is running, but its answers are not authoritative.
    impact: Agents use the other servers.
  WgmapMapServerLagging:
    # Servers are scraped at different moments, so on etcd each is compared with the others' past.
    expr: >-
      (max by (server) (wgmap_server_raft_follower_lag)
      or label_replace(scalar(max(wgmap_server_etcd_applied_index offset 1m)) - wgmap_server_etcd_applied_index,
      "server", "$1", "instance", "(.*)")) > {{ monitoring_limits.lag_entries }}
    for: 2m
    severity: warning
    summary: <server> is more than {{ monitoring_limits.lag_entries }} entries behind the leader.
    impact: Its answers are not authoritative until it has caught up.
  WgmapLeaderChanges:
    # On etcd, a change of the leader changes the metric of two servers.
    expr: >-
      sum(increase(wgmap_server_raft_elections_won_total[15m])) > 6
      or sum(changes(wgmap_server_etcd_is_leader[15m])) / 2 > 6
    for: 0s
    severity: warning
    summary: The leader changed more than 6 times in 15 minutes.
    impact: Each election delays registrations and revocations. On etcd, servers keep losing their connection to it.
  WgmapDiskAlmostFull:
    expr: wgmap_server_disk_free_bytes < {{ monitoring_limits.free_bytes }}
    for: 1m
    severity: warning
    summary: The disk of <instance> is almost full.
    impact: A server with a full disk drops out of the quorum.
  WgmapSlowDisk:
    expr: rate(wgmap_server_raft_slow_fsyncs_total[5m]) / rate(wgmap_server_raft_fsync_seconds_count[5m]) > 0.1
    for: 5m
    severity: warning
    summary: Over 10 % of the fsyncs on <instance> take more than {{ monitoring_limits.fsync_s }} s.
    impact: Registrations and revocations wait for the disks of a quorum.
  WgmapEtcdNotWritable:
    expr: max(wgmap_server_etcd_writable) == 0 unless max(wgmap_server_etcd_history_lost) == 1
    for: 30s
    severity: critical
    summary: No map server can write to etcd.
    impact: Enrolment, registration and revocation are blocked. Established tunnels keep working.
  WgmapEtcdHistoryLost:
    expr: max(wgmap_server_etcd_history_lost) == 1
    for: 0s
    severity: critical
    summary: etcd was restored, emptied or edited. Do not restart the map servers.
    impact: Only the memory of the running servers has all data. Enrolment, registration and revocation are blocked.
  WgmapEtcdMemberSilent:
    expr: wgmap_server_etcd_members_silent > 0
    for: 1m
    severity: warning
    summary: A member of etcd does not answer <instance>.
    impact: The server uses the other members. etcd may tolerate no further failure.
  WgmapEtcdSlow:
    expr: histogram_quantile(0.9, sum by (instance, le) (rate(wgmap_server_etcd_transaction_seconds_bucket[5m]))) > {{ monitoring_limits.fsync_s }}
    for: 5m
    severity: warning
    summary: Over 10 % of the transactions of <instance> in etcd take more than {{ monitoring_limits.fsync_s }} s.
    impact: Registrations and revocations wait for etcd.
  WgmapEtcdCertificateExpiring:
    expr: (wgmap_server_etcd_certificate_expiry_timestamp_seconds > 0) - time() < 14 * 86400
    for: 1m
    severity: warning
    summary: The certificate of <instance> for etcd expires within 14 days.
    impact: Once it has expired, the server cannot connect to etcd.
  WgmapCertificateExpiring:
    expr: min by (instance) (wgmap_server_certificate_expiry_timestamp_seconds) - time() < 14 * 86400
    for: 1m
    severity: warning
    summary: A certificate of <instance> expires within 14 days, or cannot be loaded.
    impact: Once it has expired, clients refuse the server's API, or firewalls its TLS port.
  WgmapNeedsUpgrade:
    expr: count(count by (version) (wgmap_server_build_info)) > 1
    for: 1h
    severity: warning
    summary: The map servers run different versions.
    impact: Commands that the oldest server does not support are rejected.
  WgmapServerOverloaded:
    expr: sum by (instance) (rate(wgmap_server_responder_shed_total[5m])) > 1
    for: 5m
    severity: warning
    summary: <instance> drops requests that it cannot serve in time.
    impact: Agents retry on other servers, which delays new tunnels.
  WgmapLookupsSlow:
    expr: histogram_quantile(0.99, sum by (instance, le) (rate(wgmap_server_lookup_seconds_bucket[5m]))) > {{ monitoring_limits.lookup_s }}
    for: 5m
    severity: warning
    summary: Over 1 % of the lookups on <instance> take more than {{ monitoring_limits.lookup_s }} s.
    impact: First packets wait until another server answers.
  WgmapPeerNotificationSlow:
    expr: histogram_quantile(0.9, sum by (instance, le) (rate(wgmap_server_peer_notification_seconds_bucket[10m]))) > {{ monitoring_limits.stale_s }}
    for: 10m
    severity: warning
    summary: Over 10 % of the peer notifications of <instance> take more than {{ monitoring_limits.stale_s }} s.
    impact: A destination cannot reply to a new peer before the notification arrives.
  WgmapRelayBusy:
    expr: rate(wgmap_server_relay_bytes_total[5m]) / wgmap_server_relay_limit_bytes_per_second > 0.5
    for: 15m
    severity: warning
    summary: <instance> relays more than half of the traffic that control.relay_total allows.
    impact: At the limit, relayed tunnels lose packets.
  WgmapPoolAlmostEmpty:
    # The servers export only the pools that are low, so the threshold is theirs.
    expr: min by (instance_id) (wgmap_server_low_pool_free_addresses) >= 0
    for: 5m
    severity: warning
    summary: The address pool of tenant <instance_id> is almost empty.
    impact: Once it is empty, no further host of that tenant can join. Enrolled hosts keep working.
  WgmapGroupUnheld:
    expr: max by (instance_id) (wgmap_server_groups_unheld) > 0
    for: 5m
    severity: warning
    summary: No member holds a group of tenant <instance_id>.
    impact: The group's networks, service addresses and devices get no traffic from the overlay.
  WgmapAgentDown:
    expr: up{job="wgmap-agent"} == 0
    for: 5m
    severity: warning
    summary: Prometheus cannot reach agent <instance>.
    impact: The host sets up no new tunnels and does not learn of revocations.
  WgmapAgentNotRegistered:
    expr: wgmap_agent_registered == 0
    for: 5m
    severity: critical
    summary: <instance> is not registered.
    impact: Other hosts cannot set up new tunnels to it once its mapping has expired (3 h by default).
  WgmapAgentProblem:
    expr: wgmap_agent_problems > 0
    for: 5m
    severity: warning
    summary: <instance> has a problem that it cannot repair.
    impact: Its traffic may be affected. On that host, wgmap-agent status names the problem and the fix.
  WgmapAgentTunnelSetupSlow:
    expr: histogram_quantile(0.9, sum by (le) (rate(wgmap_agent_tunnel_setup_seconds_bucket[10m]))) > 1
    for: 10m
    severity: warning
    summary: Over 10 % of all tunnel setups take more than 1 s.
    impact: New connections may start slowly.
  WgmapAgentUnconfirmedPeers:
    expr: wgmap_agent_unconfirmed_peers > 0
    for: 30m
    severity: warning
    summary: <instance> has peers that no quorum has confirmed.
    impact: Their tunnels are removed after cache.max_age_hours (24 by default).
  WgmapAgentLimitReached:
    # Packets for a peer that is switched off overflow its queue, which is no fault of this host.
    expr: >-
      rate(wgmap_agent_lookup_limit_reached_total[5m]) + rate(wgmap_agent_tunnel_setup_limit_reached_total[5m])
      + rate(wgmap_agent_icmp_unreachable_rate_limited_total[5m]) > 0
      or (rate(wgmap_agent_queue_dropped_total[5m]) > 0 unless max_over_time(wgmap_agent_unreachable_peers[5m]) > 0)
    for: 5m
    severity: warning
    summary: <instance> has reached a limit.
    impact: It drops packets to new destinations. Established tunnels keep working.
  # Critical, so that it takes the route that wakes somebody.
  WgmapTestAlert:
    expr: wgmap_server_test_alert == 1
    for: 0s
    severity: critical
    summary: An operator ran wgmap test-alert on <instance>.
    impact: Nothing is wrong. This alert resolves by itself.

# The dashboard: units as Grafana names them, queries with their legends.
monitoring_panels:
  - title: Cluster
    panels:
      - {title: Map servers, unit: short, queries: [[sum(wgmap_server_ready), ready], ['count(up{job="wgmap-server"})', all]]}
      - {title: Leader, unit: short, queries: [[wgmap_server_raft_is_leader or wgmap_server_etcd_is_leader, "<instance>"]]}
      - {title: Agents connected, unit: short, queries: [[wgmap_server_control_tunnels, "<instance>"]]}
      - title: Peers and mappings
        unit: short
        queries:
          - [max(wgmap_server_peers), peers]
          - [max(wgmap_server_mappings), mappings]
          - [max(wgmap_server_peers_online), online]
          - [max(wgmap_server_peers_suspended), suspended]
          - [max(wgmap_server_peers_revoked), revoked]
      - title: Lookups per second
        unit: reqps
        queries:
          - ["rate(wgmap_server_responder_answer_authoritative_total[5m])", "<instance> authoritative"]
          - ["rate(wgmap_server_responder_answer_non_authoritative_total[5m])", "<instance> non-authoritative"]
      - title: Registrations per second
        unit: reqps
        queries:
          - ["sum(rate(wgmap_server_responder_registration_unchanged_total[5m]))", unchanged]
          - ["sum(rate(wgmap_server_responder_registration_committed_total[5m]))", committed]
          - ["sum(rate(wgmap_server_responder_registration_not_committed_total[5m]))", not committed]
      - title: Dropped datagrams per second
        unit: reqps
        queries: [["sum by (instance, class) (rate(wgmap_server_responder_shed_total[5m]))", "<instance> <class>"]]
      - {title: Relayed traffic, unit: Bps, queries: [["rate(wgmap_server_relay_bytes_total[5m])", "<instance>"]]}
      - title: Registration, until committed
        unit: s
        queries:
          - ["histogram_quantile(0.5, sum by (le) (rate(wgmap_server_registration_seconds_bucket[5m])))", p50]
          - ["histogram_quantile(0.99, sum by (le) (rate(wgmap_server_registration_seconds_bucket[5m])))", p99]
      - {title: Free disk space, unit: bytes, queries: [[wgmap_server_disk_free_bytes, "<instance>"]]}
  - title: What first replies wait for
    panels:
      - {title: Round trip from agents to map servers, unit: s, queries: [["avg by (server) (wgmap_agent_server_rtt_seconds)", "<server>"]]}
      - title: Lookup, inside the server
        unit: s
        queries:
          - ["histogram_quantile(0.5, sum by (le) (rate(wgmap_server_lookup_seconds_bucket[5m])))", p50]
          - ["histogram_quantile(0.99, sum by (le) (rate(wgmap_server_lookup_seconds_bucket[5m])))", p99]
      - title: Peer notification
        unit: s
        queries:
          - ["histogram_quantile(0.5, sum by (le) (rate(wgmap_server_peer_notification_seconds_bucket[5m])))", p50]
          - ["histogram_quantile(0.99, sum by (le) (rate(wgmap_server_peer_notification_seconds_bucket[5m])))", p99]
      - title: Tunnel setup (early packets do not wait for it)
        unit: s
        queries:
          - ["histogram_quantile(0.5, sum by (le) (rate(wgmap_agent_tunnel_setup_seconds_bucket[10m])))", p50]
          - ["histogram_quantile(0.9, sum by (le) (rate(wgmap_agent_tunnel_setup_seconds_bucket[10m])))", p90]
      - title: Notifications per second
        unit: reqps
        queries:
          - ["sum(rate(wgmap_server_responder_notification_sent_total[5m]))", sent]
          - ["sum(rate(wgmap_server_responder_notification_retried_total[5m]))", retried]
          - ["sum(rate(wgmap_server_responder_notification_timed_out_total[5m]))", timed out]
      - title: Tunnel setups per second
        unit: reqps
        queries:
          - ["sum(rate(wgmap_agent_tunnel_setup_started_total[5m]))", started]
          - ["sum(rate(wgmap_agent_tunnel_setup_timed_out_total[5m]))", timed out]
  - title: Agents
    panels:
      - {title: Agents, unit: short, queries: [[sum(wgmap_agent_registered), registered], ['count(up{job="wgmap-agent"})', all]]}
      - {title: Problems, unit: short, queries: [[wgmap_agent_problems > 0, "<instance>"]]}
      - {title: Unreachable peers, unit: short, queries: [[wgmap_agent_unreachable_peers > 0, "<instance>"]]}
      - {title: Data tunnels, unit: short, queries: [[sum by (state) (wgmap_agent_peers), "<state>"]]}
      - {title: "Last response of map servers, worst", unit: s, queries: [["max by (server) (wgmap_agent_server_last_response_seconds)", "<server>"]]}
      - title: Queued packets
        unit: short
        queries:
          - ["sum(wgmap_agent_queued_packets)", queued]
          - ["sum(increase(wgmap_agent_queue_dropped_total[15m]))", dropped in 15 minutes]
      - title: Handshake resets in 15 minutes
        unit: short
        queries: [["sum by (tunnel) (increase(wgmap_agent_handshake_resets_total[15m]))", "<tunnel>"]]
  - title: Raft log
    panels:
      - {title: Entries behind the leader, unit: short, queries: [[max by (server) (wgmap_server_raft_follower_lag), "<server>"]]}
      - {title: Elections won in 15 minutes, unit: short, queries: [["increase(wgmap_server_raft_elections_won_total[15m])", "<instance>"]]}
      - title: Fsync, p99
        unit: s
        queries: [["histogram_quantile(0.99, sum by (instance, le) (rate(wgmap_server_raft_fsync_seconds_bucket[5m])))", "<instance>"]]
      - {title: Size of the Raft log, unit: bytes, queries: [[wgmap_server_raft_log_bytes, "<instance>"]]}
  - title: etcd
    panels:
      - {title: Takes writes, unit: short, queries: [[wgmap_server_etcd_writable, "<instance>"]]}
      - {title: Silent members, unit: short, queries: [[wgmap_server_etcd_members_silent, "<instance>"]]}
      - title: Transaction, p99
        unit: s
        queries: [["histogram_quantile(0.99, sum by (instance, le) (rate(wgmap_server_etcd_transaction_seconds_bucket[5m])))", "<instance>"]]
      - title: Failovers and listings in 15 minutes
        unit: short
        queries:
          - ["increase(wgmap_server_etcd_failovers_total[15m])", "<instance> failovers"]
          - ["increase(wgmap_server_etcd_listings_total[15m])", "<instance> listings"]
      - title: Size in etcd
        unit: bytes
        queries:
          - [max(wgmap_server_etcd_log_bytes), log]
          - [max(wgmap_server_etcd_snapshot_bytes), snapshot]
      - title: Time until the certificate expires
        unit: s
        queries: [["(wgmap_server_etcd_certificate_expiry_timestamp_seconds > 0) - time()", "<instance>"]]
