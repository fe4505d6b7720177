---
# Use the first server that responds.
- name: Look up the node
  meshd.mesh.mesh_info:
    kind: nodes
    prefix: "{{ mesh__name }}"
  delegate_to: "{{ item }}"
  loop: "{{ groups[mesh_servers_group] | default([]) }}"
  check_mode: false # in check mode, a server that isn't installed yet would report an empty mesh
  ignore_unreachable: true
  failed_when: mesh__node is failed and mesh__node.code | default('') not in ['config', 'no_server', 'unreachable', 'unavailable', 'disk_full']
  # mesh__node is the previous server's result here. If it has results, it is left over from an earlier loop.
  when: mesh__node is not defined or mesh__node.results is defined or not (mesh__node is skipped or mesh__node.found is defined)
  register: mesh__node
