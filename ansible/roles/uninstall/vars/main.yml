---
mesh__servers: "{{ groups[mesh_servers_group] | default([]) }}"
mesh__has_server: "{{ mesh__present.stdout is search('/server') }}"
mesh__leaves: "{{ mesh__is_member and not mesh_uninstall_all | bool }}"
mesh__is_member: "{{ mesh__identity.exists and not mesh__identity.displaced }}"

# The first server's response about the node.
mesh__server: "{{ mesh__node.results | default([]) | selectattr('found', 'defined') | first | default({}) }}"
mesh__has_node: "{{ mesh__identity.node in mesh__server.found | default([]) | map(attribute='name') }}"
mesh__same_mesh: "{{ mesh__roots.found[0][mesh__identity.trust_domain] | default([]) | intersect(mesh__identity.roots) | length > 0 }}"
# While the node exists, only a connection proves that no other machine has taken it over. A Nomad client's token outlasts the node.
mesh__revokes: "{{ mesh__leaves and mesh__same_mesh and (mesh__identity.connected or not mesh__has_node) }}"
