---
argument_specs:
  main:
    short_description: Add a host to a mesh
    description:
      - Runs the agent and mesh-proxy on a host and defines its services.
      - If the host has no identity yet, the role creates a join token for it on one of the servers.
    author: The meshd authors
    options:
      mesh_services:
        type: raw
        description: >-
          The host's service definitions, in the same format as a service file. Specify either a list or a dictionary keyed
          by service name. If this is not set, the host keeps its services. To remove all of them, specify an empty list.
          If any of them is C(adoptable), the role turns on traffic capture.
      mesh_node_services:
        type: list
        elements: str
        description: >-
          The services that the host is allowed to run, such as C(web) or C(batch/*). Defaults to the services in
          C(mesh_services). If neither variable is set, the current value is kept.
      mesh_create_namespaces:
        type: bool
        default: false
        description: Creates any missing namespace of the services that the host is allowed to run. Existing ones are never changed.
      mesh_node_name:
        type: str
        description: The name of the node. Defaults to the short inventory hostname.
      mesh_node_labels:
        type: dict
        description: The node's labels. By default, the current labels are kept.
      mesh_node_replace:
        type: bool
        default: false
        description: >-
          Allows a new host to take over the name of a node that has already joined. Also allows a host to rejoin if the
          servers reject its identity or it belongs to another mesh.
      mesh_node_forget_after:
        type: str
        default: ""
        description: >-
          Makes a new node ephemeral. It is forgotten after it has been stale for this long, such as C(30m), or as soon as its host
          shuts down. Applies only when the role creates the host's join token.
      mesh_servers_group:
        type: str
        default: mesh_servers
        description: >-
          The inventory group that contains the servers, which are used to create join tokens. If there is no such group, set
          C(mesh_join_token).
      mesh_join_token:
        type: str
        default: ""
        description: An existing join token to use instead of creating one, such as a reusable token.
      mesh_agent_settings:
        type: dict
        description: Additional settings for agent.hcl, such as C(zone). If this is not set, the role never removes existing settings.
      mesh_agent_secrets:
        type: dict
        default: {}
        no_log: true
        description: >-
          Files that only root can read, such as a gateway's certificate or a Nomad token, as a dictionary of paths to contents.
          Removing an entry leaves its file in place.
      mesh_nomad_client:
        type: bool
        description: >-
          Prepares the host's Nomad client to run Consul Connect jobs, and restarts Nomad if its settings change. Also creates the
          Consul API's default token unless its file exists, passes it to Nomad, and makes C(*) the default of C(mesh_node_services).
          C(false) removes Nomad's settings. If this is not set, the role leaves Nomad alone.
      mesh_check:
        type: bool
        default: true
        description: Whether to check the host's health at the end of the role and fail if there is a problem.
      mesh_check_timeout:
        type: str
        default: 1m
        description: How long to wait for the host's local checks to pass.
      mesh_close_old_proxies_within:
        type: str
        default: ""
        description:
          - A duration, such as C(2m), over which old proxy processes close their sessions. The role then waits until they have exited.
          - Set it for a security release. By default, sessions stay in the old processes until they end, and the role doesn't wait for them.
      mesh_package:
        type: str
        default: ""
        description: See the C(meshd.mesh.install) role, which also documents C(mesh_version) and the other ways to install.
  drain:
    short_description: Drain a host before its applications restart
    description:
      - Drains the node, and closes its sessions within 30 seconds. Does nothing on a host that isn't connected to the mesh.
    author: The meshd authors
    options:
      mesh_allow_downtime:
        type: bool
        default: false
        description: If the host has a service's only healthy instance, continue without a drain instead of failing.
  resume:
    short_description: Wait until a host is healthy, and undo its drain
    description:
      - Fails unless every service that the host is allowed to run has an instance there, and all instances stay healthy.
      - Then undrains the node, but only if the C(drain) entry point drained it.
    author: The meshd authors
    options:
      mesh_healthy_for:
        type: int
        default: 15
        description: How many seconds the services must stay healthy. Keep it longer than their health checks need to detect a failure.
      mesh_healthy_timeout:
        type: int
        default: 120
        description: How many seconds to wait in total.
