---
shared_gateway_token: "{{ shared_gateway_name }}-{{ shared_gateway_seat }}"
shared_gateway_enroller: "{{ agent_answers[0].item }}"
shared_gateway_units:
  - {name: wgmap-tenants, template: wgmap-tenants}
  - {name: wgmap-tenant-agent@, template: tenant@, program: agent}
  - {name: wgmap-tenant-resolver@, template: tenant@, program: resolver}

# keepalived runs as on the member of a group; see agent_companions.
shared_gateway_keepalived:
  program: keepalived
  package: keepalived
  service: wgmap-tenants-vrrp
  config: /etc/wgmap/tenants-keepalived.conf
  validate: keepalived --config-test --use-file=%s
  failed_checks: 15  # A restart of the supervisor must not move the address.
