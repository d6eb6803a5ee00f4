---
- name: Create the directory of the credentials for etcd
  ansible.builtin.file:
    path: "{{ map_server_etcd_dir }}"
    state: directory
    owner: root
    group: wgmap-server
    mode: "0750"

# The server reads them at each reconnection, so a renewed certificate needs no restart.
- name: Copy the credentials for etcd
  ansible.builtin.copy:
    src: "{{ item.file | expanduser | realpath }}"
    dest: "{{ map_server_etcd_dir }}/{{ item.name }}.pem"
    owner: "{{ item.owner }}"
    group: wgmap-server
    mode: "{{ item.mode }}"
  loop:
    - {name: ca, file: "{{ map_server_etcd_ca }}", owner: root, mode: "0644"}
    - {name: certificate, file: "{{ map_server_etcd_certificate }}", owner: root, mode: "0644"}
    - {name: key, file: "{{ map_server_etcd_key }}", owner: wgmap-server, mode: "0600"}
  diff: false  # --diff would print the key
