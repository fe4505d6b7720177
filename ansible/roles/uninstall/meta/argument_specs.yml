---
argument_specs:
  main:
    short_description: Remove hosts from a mesh and uninstall meshd
    description:
      - Drains each host, deletes its node, restores Nomad's settings, and removes the package, configuration and state.
      - If a safety check fails on any host, the role changes none of them.
    author: The meshd authors
    options:
      mesh_servers_group:
        type: str
        default: mesh_servers
        description: The inventory group that contains the servers.
      mesh_uninstall_all:
        type: bool
        default: false
        description: >-
          Deletes the whole mesh, including the servers' cluster key, audit log and local snapshots. The play must include
          every server.
      mesh_uninstall_force:
        type: bool
        default: false
        description: >-
          Removes a host even if it runs Nomad jobs in the mesh or a service's last healthy instance, or if its node can't
          be deleted.
