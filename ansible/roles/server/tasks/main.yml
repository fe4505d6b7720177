---
- name: Stop if the group of all servers is not known
  ansible.builtin.fail:
    msg: >-
      {{ inventory_hostname }} is not in the group {{ mesh_servers_group }}. Set mesh_servers_group to the group of your
      inventory with all servers of the mesh.
  when: inventory_hostname not in groups.get(mesh_servers_group, [])

- name: Install meshd
  ansible.builtin.include_role:
    name: meshd.mesh.install

- name: Find or make the cluster key
  ansible.builtin.import_tasks: key.yml

- name: Ask the server for its trust domain
  meshd.mesh.mesh_info:
    kind: status
    addr: ["{{ mesh__socket }}"]
    timeout: 2
  failed_when: false # it may not run yet
  register: mesh__before

# With another name in its file, the server would not come back from its next restart.
- name: Stop if the trust domain would change
  ansible.builtin.fail:
    msg: >-
      The trust domain can't be changed: this server belongs to {{ mesh__before.found[0].trust_domain }}, and
      mesh_trust_domain is {{ mesh_trust_domain }}.
  when: mesh__before.found[0].trust_domain | default(mesh_trust_domain) != mesh_trust_domain

- name: Configure the server
  meshd.mesh.mesh_config:
    program: server
    settings: >-
      {{ {'trust_domain': mesh_trust_domain, 'cluster_key_file': '/etc/meshd/cluster.key', 'retry_join': mesh_server_addresses}
      | combine({'bootstrap_expect': mesh__count | int} if mesh__count | int % 2 else {},
      {'bootstrap_token_file': '/etc/meshd/bootstrap.token'} if mesh_bootstrap_token | length > 0 else {},
      {'advertise': mesh_address} if mesh_address is defined else {}, mesh_server_settings, recursive=True) }}
    secrets: >-
      {{ {'/etc/meshd/cluster.key': mesh__keys | join(mesh__newline)}
      | combine({'/etc/meshd/bootstrap.token': mesh_bootstrap_token} if mesh_bootstrap_token | length > 0 else {}) }}
  vars:
    mesh__newline: "\n"
    # An even number never begins a cluster: while there are so many, one is being replaced.
    mesh__count: "{{ groups[mesh_servers_group] | length }}"
  register: mesh__config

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
    - name: Wait until the servers have a leader
      meshd.mesh.mesh_info:
        kind: status
        addr: ["{{ mesh__socket }}"]
        timeout: 60
      register: mesh__status

  rescue:
    # The cluster has done without it for a minute, and the new file may correct what keeps it out.
    - name: Restart a server that has no leader and a new configuration
      ansible.builtin.systemd:
        name: meshd-server
        state: restarted
      when: "'meshd-server' in mesh__config.outdated"
      register: mesh__revived

    - name: Wait again
      meshd.mesh.mesh_info:
        kind: status
        addr: ["{{ mesh__socket }}"]
        timeout: 60
      when: mesh__revived is not skipped
      failed_when: false
      register: mesh__status

    - name: Read what the server waits for
      ansible.builtin.command:
        argv: [journalctl, --unit, meshd-server, --lines, "5", --output, cat, --no-pager]
      changed_when: false
      register: mesh__log

    - name: Stop without a cluster
      ansible.builtin.fail:
        msg: "The server has no cluster with a leader yet. It says: {{ mesh__log.stdout }}"
      when: mesh__status.found is not defined

# The leader is the last one. Each restart waits until all servers are well again, and refuses if the cluster could not
# do without this server. In check mode nothing is restarted, but the prediction is true.
- name: Restart the server, one after the other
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

- name: Restart the server that leads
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
