---
- name: Install meshd
  ansible.builtin.include_role:
    name: meshd.mesh.install

# The servers know what the host may run, and whether it has joined. The first that answers is asked.
- name: Let the node run its services
  meshd.mesh.mesh_node:
    name: "{{ mesh_node_name }}"
    services: "{{ mesh_node_services | default(mesh__names if mesh_services is defined else omit) }}"
    labels: "{{ mesh_node_labels | default(omit) }}"
  delegate_to: "{{ item }}"
  loop: "{{ groups[mesh_servers_group] | default([]) }}"
  ignore_unreachable: true
  failed_when: mesh__node is failed and mesh__node.code | default('') not in ['config', 'no_server', 'unreachable', 'unavailable', 'disk_full']
  # Here, mesh__node is the result for the server before. With results, it is that of an earlier loop.
  when: mesh__node is not defined or mesh__node.results is defined or not (mesh__node is skipped or mesh__node.node is defined)
  register: mesh__node

- name: Find out whether the host has an identity
  meshd.mesh.mesh_identity_info:
    data_dir: "{{ mesh_agent_settings.data_dir | default(omit) }}"
  register: mesh__identity

- name: Stop if no server can be asked
  ansible.builtin.fail:
    msg: >-
      No server of the group {{ mesh_servers_group }} answers for {{ mesh_node_name }}. Start one, or set mesh_join_token if
      the servers are not in your inventory. {{ mesh__node.results | map(attribute='msg', default='') | join('; ') }}
  when:
    - mesh__answer.node is not defined
    - mesh__node.results | length > 0 or (mesh__joins and mesh_join_token | length == 0)

- name: Stop if another machine has the name
  ansible.builtin.fail:
    msg: >-
      Another machine has joined the mesh as {{ mesh_node_name }}, or this one lost its data. If it was installed again, set
      mesh_node_replace=true for this run. Otherwise, set another mesh_node_name.
  when:
    - mesh__joined
    - not mesh__identity.exists
    - not mesh_node_replace | bool

# Servers that were installed anew know no host and allow no call. A host that joined them would stop serving.
- name: Find out whether the servers are those of this host
  when:
    - mesh__joins
    - mesh__identity.roots | length > 0
    - not mesh_node_replace | bool
  block:
    - name: Read the roots of the servers
      meshd.mesh.mesh_info:
        kind: roots
      delegate_to: "{{ mesh__answer.item }}"
      register: mesh__roots

    - name: Stop if the host belongs to another mesh
      ansible.builtin.fail:
        msg: >-
          {{ mesh_node_name }} belongs to a mesh with another root than that of {{ mesh__answer.item }}, and goes on with what it has.
          If the servers lost their data, restore a snapshot, and run this again. To move the host to these servers, set
          mesh_node_replace=true for this run.
      when: mesh__roots.found[0][mesh__identity.trust_domain] | default([]) | intersect(mesh__identity.roots) | length == 0

- name: Create a join token
  meshd.mesh.mesh_join_token:
    node: "{{ mesh_node_name }}"
    replace: "{{ mesh_node_replace | bool }}" # such a token also admits a host that was revoked
  delegate_to: "{{ mesh__answer.item | default(omit) }}"
  no_log: true
  when:
    - mesh__joins
    - mesh_join_token | length == 0
  register: mesh__join

- name: Join the mesh, and run the services
  block:
    - name: Configure the agent
      meshd.mesh.mesh_config:
        program: agent
        settings: "{{ {'node_name': mesh_node_name} | combine(mesh_agent_settings) }}"
        services: "{{ mesh__services }}"
        secrets: "{{ {mesh__token: mesh_join_token | default(mesh__join.token, true) | default('')} if mesh__joins else {} }}"
      register: mesh__config

    - name: Let the agent enter the networks of containers, and capture
      ansible.builtin.copy:
        dest: /etc/systemd/system/meshd-agent.service.d/
        src: "{{ item.file }}"
        mode: "0644"
        directory_mode: "0755"
      loop:
        - {file: containers.conf, blocks: [containers, nomad]}
        - {file: capture.conf, blocks: [capture]}
      when: item.blocks | select('in', mesh_agent_settings) | list | length > 0
      register: mesh__privilege

    - name: Start mesh-proxy and the agent
      ansible.builtin.systemd:
        name: "{{ item }}"
        state: started
        enabled: true
        daemon_reload: "{{ mesh__privilege is changed }}"
      loop: [mesh-proxy, meshd-agent]
      when: mesh__config.installed

    # A reload of mesh-proxy starts the installed version and loses no connection.
    - name: Replace what is older than its files
      ansible.builtin.systemd:
        name: "{{ item }}"
        state: "{{ 'reloaded' if item == 'mesh-proxy' else 'restarted' }}"
      loop: "{{ (mesh__config.outdated + (['meshd-agent'] if mesh__privilege is changed and mesh__config.installed else [])) | unique }}"

    - name: Wait until the host has no problem
      ansible.builtin.command:
        argv: [meshctl, check, --local, --wait, --timeout, "{{ mesh_check_timeout }}"]
      changed_when: false
      when: mesh_check | bool

  always:
    - name: Leave no join token behind # the agent deletes it when it has joined
      ansible.builtin.file:
        path: "{{ mesh__token }}"
        state: absent
      when:
        - mesh__joins
        - not ansible_check_mode
