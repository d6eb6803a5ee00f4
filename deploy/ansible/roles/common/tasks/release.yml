---
- name: Make the directory of the releases
  ansible.builtin.file:
    path: "{{ common_root }}/releases"
    state: directory
    owner: root
    group: root
    mode: "0755"

- name: Look for the release
  ansible.builtin.stat:
    path: "{{ common_release_dir }}/complete"
  register: common_installed

- name: Read the active release
  ansible.builtin.stat:
    path: "{{ common_root }}/current"
  register: common_current

- name: Install the release beside the other releases
  when: not common_installed.stat.exists
  block:
    - name: Ask the interpreter for its version
      ansible.builtin.command:
        argv:
          - "{{ common_python }}"
          - -c
          - import sys; print("cp%d%d" % sys.version_info[:2])
      register: common_interpreter
      changed_when: false
      check_mode: false

    - name: Validate that the wheelhouse matches the interpreter
      ansible.builtin.assert:
        that: common_interpreter.stdout == common_release_python
        fail_msg: >-
          common_python: {{ common_python }} on {{ inventory_hostname }} is
          {{ common_interpreter.stdout }}, the wheelhouse is for {{ common_release_python }}:
          build one on a host with the same version
        quiet: true

    # The pip process of an interrupted play may still be writing.
    - name: Stop the installation of an interrupted run
      ansible.builtin.command:
        argv: [systemctl, stop, "{{ common_install_unit }}"]
      register: common_ended
      changed_when: false
      failed_when: common_ended.rc not in [0, 5]  # 5: there is no such unit

    - name: Remove the files of an interrupted run
      ansible.builtin.file:
        path: "{{ common_release_dir }}"
        state: absent

    - name: Create the directory for the wheels
      ansible.builtin.file:
        path: "{{ common_release_dir }}/wheels"
        state: directory
        owner: root
        group: root
        mode: "0755"

    - name: Unpack the wheelhouse
      ansible.builtin.unarchive:
        src: "{{ common_wheelhouse | expanduser | realpath }}"
        dest: "{{ common_release_dir }}/wheels"
        owner: root
        group: root
      when: not ansible_check_mode

    - name: Create the virtual environment
      ansible.builtin.command:
        argv: ["{{ common_python }}", -m, venv, "{{ common_release_dir }}"]
        creates: "{{ common_release_dir }}/bin/pip"

    - name: Install from the wheelhouse alone
      ansible.builtin.command:
        argv:
          - systemd-run
          - "--unit={{ common_install_unit }}"
          - --wait
          - --pipe
          - --collect
          - --quiet
          - "{{ common_release_dir }}/bin/pip"
          - install
          - --quiet
          - --disable-pip-version-check
          - --no-index
          - "--find-links={{ common_release_dir }}/wheels"
          - "wgmap=={{ common_release }}"
        creates: "{{ common_release_dir }}/complete"

    - name: Write shell completions and manual pages
      ansible.builtin.shell:
        cmd: |
          set -e
          cd {{ common_release_dir }}
          mkdir -p share/bash-completion/completions share/zsh/site-functions \
            share/fish/vendor_completions.d share/man/man8
          for program in {{ common_programs | join(' ') }}; do
            bin/$program completion bash >share/bash-completion/completions/$program
            bin/$program completion zsh >share/zsh/site-functions/_$program
            bin/$program completion fish >share/fish/vendor_completions.d/$program.fish
            bin/$program manual >share/man/man8/$program.8
          done
        creates: "{{ common_release_dir }}/complete"

    - name: Remove the wheels
      ansible.builtin.file:
        path: "{{ common_release_dir }}/wheels"
        state: absent

    - name: Mark the release as complete
      ansible.builtin.copy:
        dest: "{{ common_release_dir }}/complete"
        content: "{{ common_release }}\n"
        owner: root
        group: root
        mode: "0644"
      when: not ansible_check_mode
