---
- name: Fail if the package has an unknown format
  ansible.builtin.fail:
    msg: "Invalid mesh_package {{ mesh_package }}: expected a .deb or .rpm file."
  when: mesh_package | length > 0 and mesh_package is not search('\.(deb|rpm)$')

- name: Set up signature verification
  ansible.builtin.include_tasks: repository.yml
  when: mesh_repository | length > 0 or mesh_signing_key | length > 0

- name: Install the package from a file
  when: mesh_package | length > 0
  vars:
    # The file is cached on the host under a fixed name to avoid copying it again.
    mesh__file: "{{ mesh_package if mesh_package_remote_src | bool else '/var/cache/meshd' ~ (mesh_package | splitext | last) }}"
  environment: # with su, root inherits the user's PATH, which lacks tools that dpkg needs
    PATH: "{{ ansible_facts.env.PATH | default('/usr/bin:/bin') }}:/usr/local/sbin:/usr/sbin:/sbin"
  block:
    - name: Copy the package to the host
      ansible.builtin.copy:
        src: "{{ mesh_package }}"
        dest: "{{ mesh__file }}"
        owner: root
        group: root
        mode: "0644"
      when: not mesh_package_remote_src | bool
      register: mesh__copied

    - name: Warn that a .deb file can't be verified
      ansible.builtin.debug:
        msg: >-
          WARNING: mesh_signing_key doesn't verify {{ mesh_package }}, because a .deb file has no signature.
          To verify the package, use mesh_repository and mesh_version instead of mesh_package.
      when: mesh_package is search('\.deb$') and mesh_signing_key | length > 0

    - name: Install the package with apt
      ansible.builtin.apt:
        deb: "{{ mesh__file }}"
        allow_downgrade: true
      when:
        - mesh_package is search('\.deb$')
        - not (ansible_check_mode and mesh__copied is changed) # the file isn't there yet

    - name: Install the package with dnf
      ansible.builtin.dnf:
        name: "{{ mesh__file }}"
        state: present
        allow_downgrade: true
        disable_excludes: main # the hold
        disable_gpg_check: "{{ mesh_signing_key | length == 0 }}" # local builds are unsigned
      when:
        - mesh_package is search('\.rpm$')
        - not (ansible_check_mode and (mesh__copied is changed or mesh__key_copied | default({}) is changed))

- name: Install the package from a repository
  when:
    - mesh_package | length == 0
    - mesh_version | length > 0
    # In check mode, a new repository isn't there yet.
    - not (ansible_check_mode and (mesh__repository_added | default({}) is changed or mesh__key_copied | default({}) is changed))
  environment: # with su, root inherits the user's PATH, which lacks tools that dpkg needs
    PATH: "{{ ansible_facts.env.PATH | default('/usr/bin:/bin') }}:/usr/local/sbin:/usr/sbin:/sbin"
  block:
    - name: Detect the package manager
      ansible.builtin.setup:
        gather_subset: [pkg_mgr]
      when: ansible_facts.pkg_mgr is not defined

    # After the next task, every list looks fresh to other roles' cache_valid_time, even on a host that has none yet.
    - name: Refresh all package lists # noqa: command-instead-of-module
      ansible.builtin.command: apt-get update
      changed_when: false
      failed_when: false # meshd needs no other repository, and the next task reports errors in its own
      check_mode: false
      when: ansible_facts.pkg_mgr == 'apt' and mesh_repository | length > 0

    # The apt module can't refresh a single repository, and doesn't say why a signature was rejected.
    - name: Refresh and verify the repository's index # noqa: command-instead-of-module
      ansible.builtin.command: >-
        apt-get update -o APT::Update::Error-Mode=any -o APT::Get::List-Cleanup=0
        -o Dir::Etc::SourceList=sources.list.d/meshd.list -o Dir::Etc::SourceParts=-
      changed_when: false
      check_mode: false
      when: ansible_facts.pkg_mgr == 'apt' and mesh_repository | length > 0

    - name: Install the requested version with apt
      ansible.builtin.apt:
        name: "{{ 'meshd' if mesh_version == 'latest' else 'meshd=' ~ mesh_version ~ mesh__wildcard }}"
        state: "{{ 'latest' if mesh_version == 'latest' else 'present' }}"
        update_cache: "{{ mesh_repository | length == 0 }}"
        cache_valid_time: "{{ 3600 if mesh_repository | length == 0 else 0 }}"
        allow_downgrade: true
        allow_change_held_packages: true
      vars:
        # 1.2.1 must not match 1.2.10, and 1.2 must not match 1.20.
        mesh__wildcard: >-
          {{ '-*' if mesh_version is match('[0-9]+([.][0-9]+){2}$') else '.*' if mesh_version is match('[0-9]+([.][0-9]+)?$') else '*' }}
      when: ansible_facts.pkg_mgr == 'apt'

    - name: Install the requested version with dnf
      ansible.builtin.dnf:
        name: "{{ 'meshd' if mesh_version == 'latest' else 'meshd-' ~ mesh_version }}"
        state: "{{ 'latest' if mesh_version == 'latest' else 'present' }}"
        update_cache: "{{ mesh_repository | length > 0 }}"
        allow_downgrade: true
        disable_excludes: main # the hold
      when: ansible_facts.pkg_mgr != 'apt'

# A hold would get in the way of whatever else installs the package.
- name: Keep routine patching from upgrading the package
  ansible.builtin.import_tasks: hold.yml
  vars:
    mesh__hold: "{{ mesh_hold }}"
  when: mesh_package | length > 0 or mesh_version | length > 0
