---
# Only map servers on etcd get the client. An agent on the same host may have installed the release.
- name: Look for the client for etcd
  ansible.builtin.stat:
    path: "{{ common_wanted_dir }}/complete-etcd"
  register: common_etcd_client

- name: Install the client for etcd
  when: not common_etcd_client.stat.exists and not ansible_check_mode
  block:
    - name: Validate that the wheelhouse is that of the release
      ansible.builtin.assert:
        that: common_wanted_dir | basename == common_release | default('')
        fail_msg: >-
          common_wheelhouse: release {{ common_wanted_dir | basename }} on {{ inventory_hostname }} has no
          client for etcd yet; run this again with the wheelhouse of that release
        quiet: true

    - name: Unpack the client's wheels
      ansible.builtin.unarchive:
        src: "{{ common_wheelhouse | expanduser | realpath }}"
        dest: "{{ common_wanted_dir }}"
        include: [./etcd]
        owner: root
        group: root

    # The pip process of an interrupted play may still be writing, or may have left half a package.
    - name: Install the client's wheels
      ansible.builtin.shell:
        cmd: |
          set -e
          umask 022
          flock . bin/pip install --quiet --disable-pip-version-check --no-index --no-deps \
            --ignore-installed etcd/*.whl
          rm -r etcd
          touch complete-etcd
        chdir: "{{ common_wanted_dir }}"
        creates: "{{ common_wanted_dir }}/complete-etcd"
