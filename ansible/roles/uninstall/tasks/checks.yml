---
# These tasks only read.
- name: Check what is installed
  ansible.builtin.command:
    argv:
      - ls
      - -d
      - /usr/bin/meshd
      - /usr/local/bin/meshd
      - /etc/meshd/server.hcl
      - /var/lib/meshd/server/store
      - /var/lib/meshd/server/external-store
      - /var/lib/dpkg/info/meshd.list
  register: mesh__present
  check_mode: false
  changed_when: false
  failed_when: mesh__present.stdout_lines is not defined

- name: Fail if meshd was installed without a package
  ansible.builtin.fail:
    msg: >-
      /usr/local/bin/meshd doesn't belong to a package, so the role can't remove it. Run the command that set up this machine
      with --undo, such as meshd join --undo, or delete the programs and their units yourself.
  when: "'/usr/local/bin/meshd' in mesh__present.stdout_lines"

- name: Fail if the machine is a server
  ansible.builtin.fail:
    msg: >-
      {{ inventory_hostname }} is a server, so nothing was changed. To remove hosts, select them with --limit. To delete the whole
      mesh and its keys, set mesh_uninstall_all=true. To remove one server, see docs/operations/cluster.md.
  when:
    - not mesh_uninstall_all | bool
    - inventory_hostname in mesh__servers or mesh__has_server

- name: Fail if only a part of the mesh would be deleted
  ansible.builtin.fail:
    msg: >-
      mesh_uninstall_all deletes the whole mesh, so the play must include every server in the group {{ mesh_servers_group }},
      without serial. To remove only some hosts, unset it.
  when:
    - mesh_uninstall_all | bool
    - mesh__servers | length == 0 or mesh__servers is not subset(ansible_play_batch)

- name: Read the host's identity
  meshd.mesh.mesh_identity_info:
  register: mesh__identity

- name: Check that only one mesh would be deleted
  ansible.builtin.import_tasks: scope.yml
  when: mesh_uninstall_all | bool

- name: Wait for Nomad jobs that may be stopping # nomad job stop returns before they have
  meshd.mesh.mesh_identity_info:
  register: mesh__stopping
  until: not mesh__stopping.runs_nomad_jobs
  retries: 6
  delay: 4
  failed_when: false
  when: mesh__identity.runs_nomad_jobs and not mesh_uninstall_force | bool

- name: Fail if Nomad jobs still use the mesh
  ansible.builtin.fail:
    msg: >-
      Nomad jobs on {{ inventory_hostname }} still use the mesh, so nothing was changed. Stop them, or move them with
      nomad node drain. To cut their calls instead, set mesh_uninstall_force=true.
  when: mesh__stopping is not skipped and mesh__stopping.runs_nomad_jobs

- name: Ask the servers about the host
  when: mesh__leaves
  block:
    - name: Find a server and the node
      ansible.builtin.include_role:
        name: meshd.mesh.agent
        tasks_from: lookup.yml
      vars:
        mesh__name: "{{ mesh__identity.node }}"

    - name: Read the servers' root certificates
      meshd.mesh.mesh_info:
        kind: roots
      delegate_to: "{{ mesh__server.item | default(omit) }}"
      when: mesh__server.item is defined
      register: mesh__roots

- name: Check that the mesh can do without the host
  when: mesh__leaves and not mesh_uninstall_force | bool
  block:
    - name: Fail if the node can't be deleted
      ansible.builtin.fail:
        msg: >-
          Cannot remove the node {{ mesh__identity.node }}, because
          {{ 'its agent is not connected. Start meshd-agent' if mesh__same_mesh
          else 'no server of its mesh responded. Check the group ' ~ mesh_servers_group }},
          or set mesh_uninstall_force=true and delete the node yourself.
      when: not mesh__same_mesh or (mesh__has_node and not mesh__identity.connected)

    - name: List the instances
      meshd.mesh.mesh_info:
        kind: instances
      delegate_to: "{{ mesh__server.item | default(omit) }}"
      register: mesh__instances

    - name: Fail if a service would lose its last healthy instance
      ansible.builtin.fail:
        msg: >-
          No remaining host has a healthy instance of {{ mesh__lost | join(', ') }}, so nothing was changed. Start one elsewhere,
          or set mesh_uninstall_force=true.
      vars:
        mesh__leaving: "{{ ansible_play_batch | map('extract', hostvars, ['mesh__identity', 'node']) | list }}"
        mesh__lost: "{{ mesh__instances.found | meshd.mesh.lost_services(mesh__leaving) }}"
      when: mesh__lost | length > 0
