---
# Holds the package if mesh__hold is true, and otherwise releases it. The hold covers every repository, such as a mirror.
- name: Check the package's state in dpkg
  ansible.builtin.command:
    argv: [dpkg-query, --show, "--showformat=${db:Status-Want}", meshd]
  register: mesh__selection
  check_mode: false
  changed_when: false
  failed_when: false # the host may have no dpkg, or no such package

- name: Set the hold for apt
  ansible.builtin.dpkg_selections:
    name: meshd
    selection: "{{ 'hold' if mesh__hold | bool else 'install' }}"
  when: mesh__selection.stdout | default('') == ('install' if mesh__hold | bool else 'hold')

- name: Find dnf's configuration
  ansible.builtin.stat:
    path: /etc/dnf/dnf.conf
    get_checksum: false
  register: mesh__dnf_conf
  when: mesh__selection.stdout | default('') not in ['install', 'hold']

# The versionlock plugin isn't installed by default, and its format differs between dnf 4 and 5.
- name: Set the hold for dnf
  ansible.builtin.replace:
    path: /etc/dnf/dnf.conf
    regexp: "{{ item.regexp }}"
    replace: "{{ item.replace }}"
  loop: "{{ mesh__exclude if mesh__hold | bool else mesh__include }}"
  loop_control:
    label: "{{ item.name }}"
  vars:
    mesh__exclude:
      - name: prepend meshd to an existing list
        regexp: '^excludepkgs(?!=meshd(\s|$))[ \t]*=[ \t]*'
        replace: "excludepkgs=meshd "
      - name: add the list if the main section has none
        regexp: '^\[main\][ \t]*$(?![^\[]*^excludepkgs)'
        replace: '[main]\nexcludepkgs=meshd'
    mesh__include:
      - name: remove meshd from the list, or the whole list if the role added it
        regexp: '^excludepkgs=meshd$\n?|(?<=^excludepkgs=)meshd '
        replace: ""
  when: mesh__dnf_conf.stat.exists | default(false)
