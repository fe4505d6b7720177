---
- name: Fail if the repository isn't a URL
  ansible.builtin.fail:
    msg: "Invalid mesh_repository {{ mesh_repository }}: expected the http, https or file URL of the directory that has apt/ and rpm/."
  when: mesh_repository | length > 0 and mesh_repository is not match('(https?|file)://\S+\Z')

# A key from the repository's own server would prove nothing about that server.
- name: Fail if the repository has no key
  ansible.builtin.fail:
    msg: mesh_repository requires mesh_signing_key. Set it to the path of the release's meshd.asc on the control node.
  when: mesh_signing_key | length == 0

- name: Fail if the key isn't a public key
  ansible.builtin.fail:
    msg: "Invalid mesh_signing_key {{ mesh_signing_key }}: expected an ASCII-armored public key, such as the release's meshd.asc."
  vars:
    mesh__key_text: "{{ lookup('ansible.builtin.file', mesh_signing_key) }}"
  when: "'BEGIN PGP PUBLIC KEY BLOCK' not in mesh__key_text or 'PRIVATE KEY' in mesh__key_text"

- name: Detect the package manager
  ansible.builtin.setup:
    gather_subset: [pkg_mgr]
  when: ansible_facts.pkg_mgr is not defined

- name: Trust the key and add the repository
  vars:
    mesh__uses_apt: "{{ ansible_facts.pkg_mgr == 'apt' }}"
    mesh__key_directory: "{{ '/etc/apt/keyrings' if ansible_facts.pkg_mgr == 'apt' else '/etc/pki/rpm-gpg' }}"
    mesh__url: "{{ mesh_repository | regex_replace('/+$', '') }}"
  block:
    - name: Create the directory for the key
      ansible.builtin.file:
        path: "{{ mesh__key_directory }}"
        state: directory
        mode: "0755"

    - name: Copy the key to the host
      ansible.builtin.copy:
        src: "{{ mesh_signing_key }}"
        dest: "{{ mesh__key_directory }}/meshd.asc"
        owner: root
        group: root
        mode: "0644"
      register: mesh__key_copied

    # The rpm_key module of older Ansible versions fails on RHEL 10.1. Before version 6, rpm doesn't update a key that it
    # already has, and neither does dnf, so a renewed key must replace their copies.
    - name: Import the key into rpm
      ansible.builtin.shell:
        cmd: |
          set -e
          scratch=$(mktemp -d)
          trap 'rm -rf "$scratch"' EXIT
          rpm --dbpath "$scratch" --import {{ mesh__key_directory }}/meshd.asc
          content() { rpm "$@" --query --queryformat '[%{PUBKEYS}]' "$key"; }
          for key in $(rpm --dbpath "$scratch" --query --queryformat '%{NAME}-%{VERSION} ' gpg-pubkey); do
            [ "$(content)" != "$(content --dbpath "$scratch")" ] || continue
            rm -rf /var/cache/dnf/meshd-*/pubring /var/cache/libdnf5/meshd-*/pubring
            if rpm --quiet --query "$key"; then rpm --erase --allmatches "$key"; fi
            rpm --import {{ mesh__key_directory }}/meshd.asc
            echo imported
          done
      register: mesh__key_imported
      changed_when: "'imported' in mesh__key_imported.stdout_lines"
      when: not mesh__uses_apt | bool

    - name: Add the repository
      ansible.builtin.template:
        src: "{{ 'meshd.list.j2' if mesh__uses_apt | bool else 'meshd.repo.j2' }}"
        dest: "{{ '/etc/apt/sources.list.d/meshd.list' if mesh__uses_apt | bool else '/etc/yum.repos.d/meshd.repo' }}"
        owner: root
        group: root
        mode: "0644"
      when: mesh_repository | length > 0
      register: mesh__repository_added
