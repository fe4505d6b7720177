---
- name: Fail if a variable is misspelled
  ansible.builtin.fail:
    msg: "{{ mesh__misspelled | join(' ') }} Correct the name, or rename the variable if it is your own."
  vars:
    mesh__misspelled: "{{ query('ansible.builtin.varnames', '^mesh') | meshd.mesh.misspelled }}"
  when: mesh__misspelled | length > 0

- name: Fail if the host is not in the server group
  ansible.builtin.fail:
    msg: >-
      {{ inventory_hostname }} is not in the group {{ mesh_servers_group }}. Set mesh_servers_group to the inventory group
      that contains all of the mesh's servers.
  when: inventory_hostname not in groups.get(mesh_servers_group, [])

- name: Fail if servers share an address
  ansible.builtin.fail:
    msg: >-
      Several servers have the same address: {{ mesh_server_addresses | join(', ') }}. Set mesh_address for each host, not for
      the group.
  when:
    - mesh_address is defined
    - mesh_server_addresses | select('equalto', mesh_address) | list | length > 1

- name: Read the server's trust domain
  meshd.mesh.mesh_info:
    kind: status
    addr: ["{{ mesh__socket }}"]
    timeout: 2
  failed_when: false # the server may not be running yet
  register: mesh__before

# A server whose configuration has a different trust domain would fail on its next restart.
- name: Fail if the trust domain would change
  ansible.builtin.fail:
    msg: >-
      The trust domain can't be changed: this server belongs to {{ mesh__before.found[0].trust_domain }}, but
      mesh_trust_domain is {{ mesh_trust_domain }}.
  when: mesh__before.found[0].trust_domain | default(mesh_trust_domain) != mesh_trust_domain

- name: Fail if the store would change
  ansible.builtin.fail:
    msg: >-
      The mesh's state is in {{ mesh__current_store }}, but mesh_store is {{ mesh_store }}. Set it back to {{ mesh__current_store }}.
      To move the state, add the new store to mesh_server_settings, run the playbook, and run
      meshctl operator migrate --to {{ mesh_store }} before you change mesh_store; see docs/operations/stores.md.
  vars:
    mesh__current_store: "{{ mesh__before.found[0].members | map(attribute='store', default='') | select | first | default('raft') }}"
  when:
    - mesh_store is defined and mesh__before.found[0] is defined
    - mesh_store != mesh__current_store

- name: Fail if the store has no endpoints
  ansible.builtin.fail:
    msg: mesh_store is {{ mesh_store }}, but mesh_store_settings.{{ mesh_store }}.endpoints is not set. List the store's URLs there.
  when: not mesh__uses_raft and mesh_store_settings[mesh_store].endpoints is not defined

- name: Install meshd
  ansible.builtin.include_role:
    name: meshd.mesh.install

- name: Find or generate the cluster key
  ansible.builtin.import_tasks: key.yml

- name: Configure the server
  meshd.mesh.mesh_config:
    program: server
    settings: >-
      {{ {'trust_domain': mesh_trust_domain, 'cluster_key_file': '/etc/meshd/cluster.key', 'retry_join': mesh_server_addresses,
      'bootstrap_expect': mesh__count | int if mesh__count | int % 2 else none,
      'bootstrap_token_file': '/etc/meshd/bootstrap.token' if mesh_bootstrap_token | length > 0 else none}
      | combine({} if mesh__uses_raft
      else {'retry_join': none, 'bootstrap_expect': none, 'store': {mesh_store: mesh_store_settings[mesh_store]}})
      | combine({'advertise': mesh_address} if mesh_address is defined else {}, mesh__server_settings, recursive=True) }}
    prune: "{{ mesh_server_settings is not none }}"
    secrets: >-
      {{ mesh_server_secrets | combine({'/etc/meshd/cluster.key': mesh__keys | join(mesh__newline)})
      | combine({'/etc/meshd/bootstrap.token': mesh_bootstrap_token} if mesh_bootstrap_token | length > 0 else {}) }}
  vars:
    mesh__newline: "\n"
    # Never bootstrap with an even number of servers, which indicates that one is being replaced.
    mesh__count: "{{ groups[mesh_servers_group] | length }}"
  register: mesh__config

- name: Install the needrestart override
  ansible.builtin.include_role:
    name: meshd.mesh.install
    tasks_from: needrestart

- name: Start the server
  ansible.builtin.systemd:
    name: meshd-server
    state: started
    enabled: true
  when: mesh__config.installed
  register: mesh__started

- name: Wait for the cluster
  when:
    - mesh__config.installed
    - not (ansible_check_mode and mesh__started is changed)
  block:
    - name: Wait for the servers to elect a leader
      meshd.mesh.mesh_info:
        kind: status
        addr: ["{{ mesh__socket }}"]
        timeout: 60
      register: mesh__status

  rescue:
    # The cluster has already run without this server for a minute, and the new configuration may allow it to join.
    - name: Restart the server if it has no leader and its configuration has changed
      ansible.builtin.systemd:
        name: meshd-server
        state: restarted
      when: "'meshd-server' in mesh__config.outdated"
      register: mesh__revived

    - name: Wait for a leader after the restart
      meshd.mesh.mesh_info:
        kind: status
        addr: ["{{ mesh__socket }}"]
        timeout: 60
      when: mesh__revived is not skipped
      failed_when: false
      register: mesh__status

    - name: Read the server's recent log messages
      ansible.builtin.command:
        argv: [journalctl, --unit, meshd-server, --lines, "5", --output, cat, --no-pager]
      changed_when: false
      register: mesh__log

    - name: Fail if there is still no leader
      ansible.builtin.fail:
        msg: "The server has not joined a cluster with a leader yet. Recent log messages: {{ mesh__log.stdout }}"
      when: mesh__status.found is not defined

# The leader restarts last. Each restart waits for all servers to become healthy again, and fails if the cluster would lose
# its quorum. Check mode restarts nothing, but still reports the restart as a change.
- name: Restart the followers one at a time
  ansible.builtin.command:
    argv: "{{ ['true'] if ansible_check_mode else mesh__restart }}"
  check_mode: false
  changed_when: true
  throttle: 1
  vars: &restart
    mesh__restart: [meshctl, operator, restart, --wait, --timeout, "{{ mesh_restart_timeout }}", --addr, "{{ mesh__socket }}"]
    mesh__leads: "{{ mesh__status.found[0].members | selectattr('leader') | map(attribute='name') | first == mesh__status.found[0].server }}"
  when:
    - "'meshd-server' in mesh__config.outdated"
    - mesh__revived is not defined
    - not mesh__leads

- name: Restart the leader
  ansible.builtin.command:
    argv: "{{ ['true'] if ansible_check_mode else mesh__restart }}"
  check_mode: false
  changed_when: true
  throttle: 1
  vars: *restart
  when:
    - "'meshd-server' in mesh__config.outdated"
    - mesh__revived is not defined
    - mesh__leads
