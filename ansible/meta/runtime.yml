---
requires_ansible: ">=2.14.0"
action_groups:
  # One place for address and token: module_defaults of group/meshd.mesh.mesh.
  mesh:
    - mesh_info
    - mesh_intention
    - mesh_join_token
    - mesh_node
    - mesh_peer_join
    - mesh_peer_token
    - mesh_resource
    - mesh_service
    - mesh_token
plugin_routing:
  modules:
    mesh_info:
      action_plugin: meshd.mesh.mesh_api
    mesh_intention:
      action_plugin: meshd.mesh.mesh_api
    mesh_join_token:
      action_plugin: meshd.mesh.mesh_api
    mesh_node:
      action_plugin: meshd.mesh.mesh_api
    mesh_peer_join:
      action_plugin: meshd.mesh.mesh_api
    mesh_peer_token:
      action_plugin: meshd.mesh.mesh_api
    mesh_resource:
      action_plugin: meshd.mesh.mesh_api
    mesh_service:
      action_plugin: meshd.mesh.mesh_api
    mesh_token:
      action_plugin: meshd.mesh.mesh_api
