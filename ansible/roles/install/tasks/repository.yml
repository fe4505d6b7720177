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

    - name: Import the key into rpm
      ansible.builtin.rpm_key:
        key: "{{ mesh__key_directory }}/meshd.asc"
      when:
        - not mesh__uses_apt | bool
        - not (ansible_check_mode and mesh__key_copied is changed) # the file isn't there yet

    - name: Add the repository
      ansible.builtin.template:
        src: "{{ 'meshd.list.j2' if mesh__uses_apt | bool else 'meshd.repo.j2' }}"
        dest: "{{ '/etc/apt/sources.list.d/meshd.list' if mesh__uses_apt | bool else '/etc/yum.repos.d/meshd.repo' }}"
        owner: root
        group: root
        mode: "0644"
      when: mesh_repository | length > 0
      register: mesh__repository_added
