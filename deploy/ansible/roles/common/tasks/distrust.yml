---
# A host can add facts to the result of any module, and by default Ansible lets them override the
# inventory. The host would choose the peer whose invitation it gets, the server that is asked, and
# the file that is copied to it. A collection cannot change this setting, so it refuses to run.
- name: Refuse to run while a host's facts can override variables
  ansible.builtin.assert:
    that: not lookup('ansible.builtin.config', 'INJECT_FACTS_AS_VARS')
    fail_msg: >-
      A managed host could override the inventory and take over another peer. Set
      inject_facts_as_vars = false in the section [defaults] of ansible.cfg, or
      export ANSIBLE_INJECT_FACT_VARS=false.
    quiet: true
  run_once: true
