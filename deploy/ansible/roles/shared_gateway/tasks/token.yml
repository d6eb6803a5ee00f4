---
- name: Revoke the token of the seat's former machine
  ansible.builtin.command:
    argv: [wgmap, token, revoke, "{{ shared_gateway_seat_tokens | first }}"]
  delegate_to: "{{ shared_gateway_enroller }}"
  changed_when: true
  when: shared_gateway_seat_tokens != []

- name: Create the token
  ansible.builtin.command:
    argv:
      - wgmap
      - token
      - create
      - "{{ shared_gateway_token }}"
      - --role=gateway
      - --gateway={{ shared_gateway_name }}
      - --seat={{ shared_gateway_seat }}
  delegate_to: "{{ shared_gateway_enroller }}"
  register: shared_gateway_created
  changed_when: true
  no_log: true

- name: Save the token
  ansible.builtin.copy:
    content: "{{ shared_gateway_created.stdout }}\n"
    dest: /etc/wgmap/tenants.token
    owner: root
    group: root
    mode: "0600"
  diff: false
  no_log: true
