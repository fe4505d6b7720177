---
argument_specs:
  main:
    short_description: Add a host to a mesh
    description:
      - Runs the agent and mesh-proxy on a host, and defines its services.
      - A host without an identity joins with a token that a server makes for it.
    author: The meshd authors
    options:
      mesh_services:
        type: raw
        description: >-
          The services of the host, as in service files. Either a list, or a dictionary with the names as keys.
      mesh_node_services:
        type: list
        elements: str
        description: >-
          What the host may run, such as C(web) or C(batch/*). The default is what C(mesh_services) defines. Without both,
          it stays as it is.
      mesh_node_name:
        type: str
        description: The name of the node. The default is the first part of the host's name in the inventory.
      mesh_node_labels:
        type: dict
        description: Labels of the node. By default, they stay as they are.
      mesh_node_replace:
        type: bool
        default: false
        description: >-
          Lets a new machine take over the name of a node that has already joined, and a host join again that the servers refuse
          or that belongs to another mesh.
      mesh_servers_group:
        type: str
        default: mesh_servers
        description: >-
          The group of the inventory with the servers, which make join tokens. Without such a group, set
          C(mesh_join_token).
      mesh_join_token:
        type: str
        default: ""
        description: A join token that you made yourself.
      mesh_agent_settings:
        type: dict
        default: {}
        description: More settings of agent.hcl, such as C(zone).
      mesh_check:
        type: bool
        default: true
        description: Whether the role fails if the host has a problem in the end.
      mesh_check_timeout:
        type: str
        default: 1m
        description: How long the role waits until the host has no problem.
      mesh_package:
        type: str
        default: ""
        description: See the role C(meshd.mesh.install), also for C(mesh_package_remote_src) and C(mesh_version).
