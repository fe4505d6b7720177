---
# meshd join --nomad writes the same settings for Nomad, in cmd/meshd/setup/nomad.go.
- name: Check for the Consul API's default token
  ansible.builtin.stat:
    path: "{{ mesh__consul_token }}"
    get_checksum: false
  register: mesh__consul_token_file
  when: mesh_nomad_client | bool and mesh__consul_token | length > 0

- name: Create the Consul API's default token
  when: not mesh__consul_token_file.stat.exists | default(true) and not ansible_check_mode
  block:
    - name: Fail if the token can't be created
      ansible.builtin.fail:
        msg: >-
          {{ mesh__consul_token }} is missing, and the inventory has no server on which to create the token. Save the API token for
          Nomad's Consul requests in that file, with mode 0600.
      when: mesh__answer.item is not defined

    - name: Look up the access policy for Nomad clients
      meshd.mesh.mesh_info:
        kind: policies
        prefix: nomad-clients
      delegate_to: "{{ mesh__answer.item | default(omit) }}"
      register: mesh__policies

    - name: Create the access policy for Nomad clients # an existing one may have been narrowed
      meshd.mesh.mesh_resource:
        resources:
          - kind: policy
            name: nomad-clients
            rules:
              - {kinds: [service, instance], namespace: "*", name: "*", verbs: [read, write]}
              - {kinds: [node], name: "*", verbs: [read]}
      delegate_to: "{{ mesh__answer.item | default(omit) }}"
      throttle: 1
      when: "'nomad-clients' not in mesh__policies.found | map(attribute='name')"

    - name: Generate the token's secret
      ansible.builtin.set_fact:
        mesh__consul_secret: "{{ lookup('ansible.builtin.password', '/dev/null', length=40, chars=['ascii_letters', 'digits']) }}"
      no_log: true

    - name: Create the token, or rotate the one that the host has lost
      meshd.mesh.mesh_token:
        description: Nomad client {{ mesh__name }}
        secret: "{{ mesh__consul_secret }}"
        policies: [nomad-clients]
      delegate_to: "{{ mesh__answer.item | default(omit) }}"

    - name: Save the token
      ansible.builtin.copy:
        content: "{{ mesh__consul_secret }}\n"
        dest: "{{ mesh__consul_token }}"
        owner: root
        mode: "0600"
      no_log: true
      register: mesh__consul_token_saved

- name: Give the token to Nomad's user alone
  when: mesh__consul_token_file.stat.exists | default(false) or mesh__consul_token_saved is changed
  block:
    - name: Find the user of Nomad's unit # noqa: command-instead-of-module
      ansible.builtin.command:
        argv: [systemctl, show, --value, --property=User, nomad.service]
      register: mesh__nomad_user
      check_mode: false
      changed_when: false

    - name: Set the token's owner and mode
      ansible.builtin.file:
        path: "{{ mesh__consul_token }}"
        owner: "{{ mesh__nomad_user.stdout | default('root', true) }}"
        mode: "0600"

- name: Configure Nomad for Connect jobs
  when: mesh_nomad_client | bool
  block:
    - name: Create Nomad's configuration directories
      ansible.builtin.command: # the file module would change the mode of one that exists
        argv: [install, --directory, "{{ item | dirname }}"]
        creates: "{{ item | dirname }}"
      loop: "{{ mesh__nomad_files }}"

    - name: Find Nomad's own cni_path
      ansible.builtin.command:
        argv:
          - grep
          - --dereference-recursive
          - --include=*.hcl
          - --include=*.json
          - --exclude=zz-meshd.hcl
          - --exclude-dir=/etc/nomad.d/*
          - --only-matching
          - --perl-regexp
          - '^(?:[^#/]|/[^/])*?\bcni_path"?\s*[=:]\s*"\K[^"]+'
          - /etc/nomad.d
      register: mesh__cni_paths
      check_mode: false
      changed_when: false
      failed_when: mesh__cni_paths.rc > 1 and not ansible_check_mode

    - name: Find Nomad's own env.denylist
      ansible.builtin.command:
        argv:
          - grep
          - --dereference-recursive
          - --include=*.hcl
          - --include=*.json
          - --exclude-dir=/etc/nomad.d/*
          - --only-matching
          - --perl-regexp
          - '^(?:[^#/]|/[^/])*?\benv\.(?:deny|black)list"?\s*[=:]\s*\K"[^"]*"'
          - /etc/nomad.d
      register: mesh__denylists
      check_mode: false
      changed_when: false
      failed_when: mesh__denylists.rc > 1 and not ansible_check_mode

    - name: Find Nomad's version
      ansible.builtin.command:
        argv: [nomad, --version]
      register: mesh__nomad_program
      check_mode: false
      changed_when: false
      failed_when: false # it may be missing, or have another name

    - name: Check whether Nomad's unit already has the shim
      ansible.builtin.command:
        argv: [grep, --quiet, "^Environment=PATH=/usr/lib/meshd/nomad:", "{{ mesh__nomad_files | last }}"]
      register: mesh__nomad_shim
      check_mode: false
      changed_when: false
      failed_when: false

    - name: Write Nomad's settings
      ansible.builtin.template:
        src: "{{ item | basename }}.j2"
        dest: "{{ item }}"
        mode: "0644"
      loop: "{{ mesh__nomad_files }}"
      register: mesh__nomad_written

- name: Remove Nomad's settings
  ansible.builtin.file:
    path: "{{ item }}"
    state: absent
  loop: "{{ mesh__nomad_files }}"
  when: not mesh_nomad_client | bool
  register: mesh__nomad_removed

- name: Reload Nomad's unit # noqa: no-handler
  ansible.builtin.systemd:
    daemon_reload: true
  when: mesh__nomad_written is changed or mesh__nomad_removed is changed

# Nomad reads its token when it starts. A change to the unit's start order or token file alone needs no restart.
- name: Restart Nomad if it is running # noqa: no-handler
  ansible.builtin.shell:
    cmd: if systemctl is-active --quiet nomad; then systemctl restart nomad; fi # noqa: command-instead-of-module
  changed_when: true
  when: >-
    mesh__nomad_removed is changed or mesh__consul_token_saved is changed or
    (mesh__nomad_written is changed and (mesh__nomad_written.results[0] is changed or mesh__nomad_shim.rc != 0))
