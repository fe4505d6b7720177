---
- name: Check that the hosts can be removed
  ansible.builtin.import_tasks: checks.yml
  any_errors_fatal: true

# If the servers outlasted the hosts, they would send alerts that never resolve.
- name: Stop the server
  ansible.builtin.systemd:
    name: meshd-server
    state: stopped
  when: mesh_uninstall_all | bool and '/usr/bin/meshd' in mesh__present.stdout_lines

- name: Leave the mesh
  when: mesh__leaves and mesh__identity.connected
  block:
    - name: Drain the host # unlike a node that has left, one that has shut down raises no alert
      ansible.builtin.command:
        argv: [meshd, pre-shutdown, --force, --socket, "{{ mesh__identity.socket }}"]
      changed_when: true

    - name: Stop the agent and the proxy # the proxy finishes its requests first
      ansible.builtin.systemd:
        name: "{{ item }}"
        state: stopped
      loop: [meshd-agent, mesh-proxy]

- name: Revoke the host's credentials
  when: mesh__revokes
  delegate_to: "{{ mesh__server.item | default(omit) }}"
  block:
    - name: Delete the Nomad client's token
      meshd.mesh.mesh_token:
        description: Nomad client {{ mesh__identity.node }}
        state: absent

    - name: Delete the node
      meshd.mesh.mesh_node:
        name: "{{ mesh__identity.node }}"
        state: absent

- name: Remove meshd from the machine
  ansible.builtin.import_tasks: machine.yml

- name: Report a node that may remain
  ansible.builtin.debug:
    msg: >-
      WARNING: the role did not delete the node {{ mesh__identity.node }}. Unless another machine uses it, delete any API token
      with the description "Nomad client {{ mesh__identity.node }}", and run this on a server:
      meshctl delete node {{ mesh__identity.node | quote }}
  when: mesh__leaves and not mesh__revokes

- name: Report the state in an external store
  ansible.builtin.debug:
    msg: "WARNING: the mesh's keys remain in etcd or Consul. Delete its prefix there before you create another mesh with it."
  when: "'/var/lib/meshd/server/external-store' in mesh__present.stdout_lines"
