---
# These tasks only read. They establish that the node belongs to this host before the role changes either of them.
- name: Fail if the server group does not exist
  ansible.builtin.fail:
    msg: The inventory has no group named {{ mesh_servers_group }}. Check the value of mesh_servers_group.
  when:
    - mesh_servers_group != 'mesh_servers' and mesh_servers_group not in groups
    - not mesh__has_credential

- name: Check whether the host has an identity
  meshd.mesh.mesh_identity_info:
    data_dir: "{{ mesh__agent_settings.data_dir | default(omit, true) }}"
  register: mesh__identity

- name: Fail if the host joined under a different name
  ansible.builtin.fail:
    msg: >-
      This host joined the mesh as {{ mesh__identity.node }}, but its node name is now {{ mesh__name }}. To keep the node, set
      mesh_node_name to {{ mesh__identity.node }}. To join as a new node, for example after cloning a VM, stop meshd-agent and
      delete its data directory first.
  when: mesh__identity.node not in ['', mesh__name]

# The servers can't detect a clash between hosts that haven't joined yet. A group finds it without comparing every pair of hosts.
- name: Group the hosts by node name
  ansible.builtin.group_by:
    key: "{{ mesh__namesakes }}"
  changed_when: false

- name: Find a server and the node
  ansible.builtin.import_tasks: lookup.yml

- name: Fail if no server is reachable
  ansible.builtin.fail:
    msg: >-
      No server in the {{ mesh_servers_group }} group responded for {{ mesh__name }}. Start a server, or set mesh_join_token if
      the servers are not in your inventory. {{ mesh__responses | map(attribute='msg', default='') | join('; ') }}
  when:
    - mesh__answer.item is not defined
    - mesh__responses | length > 0 or (mesh__joins and mesh_join_token | length == 0)

- name: Fail if another host in the play has the same node name
  ansible.builtin.fail:
    msg: >-
      {{ groups[mesh__namesakes] | intersect(ansible_play_hosts_all) | sort | join(' and ') }} have the same node name,
      {{ mesh__name }}. Set a different mesh_node_name for each host.
  when:
    - not mesh__is_node
    - groups[mesh__namesakes] | length > 1
    - groups[mesh__namesakes] | intersect(ansible_play_hosts_all) | length > 1
    - mesh__answer.item is defined

- name: Fail if the node name is already in use
  ansible.builtin.fail:
    msg: >-
      Another machine has joined the mesh as {{ mesh__name }}, or this host has lost its data. If the host was reinstalled, set
      mesh_node_replace=true for this run. Otherwise, choose a different mesh_node_name.
  when:
    - mesh__joined
    - not mesh__is_node
    - not mesh_node_replace | bool
    - mesh__connected or not mesh__has_credential # a join rule or a reusable token may allow a takeover

# Reinstalled servers have no nodes or intentions, so a host that joined them would stop serving traffic. And in another mesh,
# the node name may belong to another machine.
- name: Check that the host and the servers belong to the same mesh
  when:
    - mesh__answer.found is defined
    - mesh__identity.roots | length > 0
    - mesh__joins or mesh__updates_node
    - mesh__connected or not mesh_node_replace | bool
  block:
    - name: Read the servers' root certificates
      meshd.mesh.mesh_info:
        kind: roots
      delegate_to: "{{ mesh__answer.item | default(omit) }}"
      register: mesh__roots

    - name: Fail if the host belongs to another mesh
      ansible.builtin.fail:
        msg: >-
          {{ mesh__name }} belongs to a different mesh than {{ mesh__answer.item }} because their root certificates differ. It will
          keep running with its current configuration.
          If the servers lost their data, restore a snapshot and rerun the playbook. To move the host to these servers, choose a
          node name that no connected host uses, and set mesh_node_replace=true for this run.
      when: mesh__roots.found[0][mesh__identity.trust_domain] | default([]) | intersect(mesh__identity.roots) | length == 0
