---
mesh__services: "{{ mesh_services | default([]) | meshd.mesh.definitions }}"
# What the node may run: web, or batch/cron.
mesh__names: >-
  {{ mesh__services | map(attribute='namespace', default='default') | zip(mesh__services | map(attribute='name'))
  | map('join', '/') | map('regex_replace', '^default/', '') | unique | list }}

# What a server said of the node, and what follows from that.
mesh__answer: "{{ mesh__node.results | selectattr('node', 'defined') | first | default({}) }}"
mesh__joined: "{{ mesh__answer.node.status.state | default('unknown') != 'unknown' }}"
mesh__connected: "{{ mesh__answer.node.status.state | default('unknown') == 'connected' }}"
# A host that joins by a rule needs no token. One with an identity uses its token only if the servers refuse that.
mesh__joins: >-
  {{ (mesh_agent_settings.join | default({})).rule is not defined
  and (not mesh__identity.exists
  or (mesh__answer.node is defined and (not mesh__joined or (mesh_node_replace | bool and not mesh__connected)))) }}
mesh__token: "{{ mesh_agent_settings.join.token_file | default('/etc/meshd/join.token') }}"
