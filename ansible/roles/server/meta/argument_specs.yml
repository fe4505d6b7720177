---
argument_specs:
  main:
    short_description: Run the servers of a mesh
    description:
      - Runs one, three or five servers. Apply it to all hosts of the group in C(mesh_servers_group).
      - Restarts servers one after the other, the leader last, and only while the others have a majority.
    author: The meshd authors
    options:
      mesh_trust_domain:
        type: str
        required: true
        description: The name of the mesh, such as C(mesh.example.com). You can't change it later.
      mesh_servers_group:
        type: str
        default: mesh_servers
        description: The group of the inventory with all servers.
      mesh_server_addresses:
        type: list
        elements: str
        description: >-
          The addresses of all servers for each other. The default is C(mesh_address), C(ansible_host) or the name of each
          host in the group.
      mesh_cluster_key:
        type: str
        default: ""
        description: >-
          The cluster key. By default, the role makes one, and copies it to servers that you add.
          For a rotation, list the old and the new key, oldest first, separated by a space. The role never removes a key.
      mesh_bootstrap_token:
        type: str
        default: ""
        description: The first admin token, with at least 32 characters. By default, the first server makes one.
      mesh_server_settings:
        type: dict
        default: {}
        description: More settings of server.hcl.
      mesh_restart_timeout:
        type: str
        default: 5m
        description: How long the restart of a server may take.
      mesh_package:
        type: str
        default: ""
        description: See the role C(meshd.mesh.install), also for C(mesh_package_remote_src) and C(mesh_version).
