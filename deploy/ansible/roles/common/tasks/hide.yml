---
# Makes the hidden directory beside the inventory, if common_written_file is to lie in it.
- name: Make the directory of the operator's files, which git ignores
  ansible.builtin.shell:
    cmd: mkdir -p -m 700 "$HIDDEN" && echo '*' > "$HIDDEN/.gitignore"
    creates: "{{ common_written_file | dirname }}/.gitignore"
  environment:
    HIDDEN: "{{ common_written_file | dirname }}"
  delegate_to: localhost
  become: false
  changed_when: false
  when: common_written_file | dirname | basename == '.wgmap'
