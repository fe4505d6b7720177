---
mesh__agent_settings: >-
  {{ mesh__nomad_settings | combine(mesh_agent_settings | default({}, true), recursive=true)
  if mesh_nomad_client | default(false, true) | bool else mesh_agent_settings | default({}, true) }}
mesh__name: "{{ mesh__agent_settings.node_name | default(mesh_node_name, true) }}"
mesh__config_settings: "{{ {'node_name': mesh__name} | combine(mesh__agent_settings) }}"
mesh__token: "{{ mesh__agent_settings.join.token_file | default('/etc/meshd/join.token', true) }}"
# The inventory group of the hosts that use this node name in this mesh.
mesh__namesakes: "{{ ('mesh__' ~ mesh_servers_group ~ '__' ~ mesh__name) | regex_replace('\\W', '_') }}"

mesh__services: "{{ mesh_services | default([]) | meshd.mesh.definitions }}"
mesh__discovers: "{{ mesh__agent_settings.discover | default(false, true) }}"
mesh__adopts: "{{ mesh__services | selectattr('adoptable', 'defined') | selectattr('adoptable') | list | length > 0 }}"
# The names of those services, such as web or batch/cron.
mesh__names: >-
  {{ mesh__services | map(attribute='namespace', default='') | map('default', 'default', true)
  | zip(mesh__services | map(attribute='name')) | map('join', '/') | map('regex_replace', '^default/', '') | unique | list }}
# The patterns that the node will have, and the services that they don't cover.
mesh__allowed: >-
  {{ (mesh_node_services.split(',') if mesh_node_services is string else mesh_node_services)
  if mesh_node_services | default(none) is not none else mesh__names }}
mesh__not_allowed: "{{ mesh__names | meshd.mesh.uncovered(mesh__allowed) }}"
# The namespaces in those patterns and services that may not exist.
mesh__namespaces: >-
  {{ (mesh__allowed + mesh__names) | select('search', '/') | map('regex_replace', '/.*', '') | reject('in', ['default', '*']) | unique | list }}
mesh__missing_namespaces: >-
  {{ mesh__namespace_lookups.results | default([]) | selectattr('code', 'defined') | selectattr('code', 'equalto', 'not_found')
  | map(attribute='item') | select('in', mesh__namespaces) | list }}
# The services that this run removes from a running host. The node may run them until they are deregistered.
mesh__dropped: "{{ mesh__plan.previous_services | map('regex_replace', '^default/', '') | unique | meshd.mesh.uncovered(mesh__allowed) }}"
mesh__retiring: >-
  {{ mesh__dropped | reject('in', mesh__dropped | meshd.mesh.uncovered(mesh__record.spec.services | default([]))) | list
  if mesh__plan.previous_services is defined and mesh_services is defined and mesh__identity.connected else [] }}

# The first server's response about the node. In check mode, the playbook may be about to install all of the servers.
mesh__responses: "{{ mesh__node.results | default([]) }}"
mesh__answer: >-
  {{ mesh__responses | selectattr('found', 'defined') | first
  | default(mesh__responses[0] if ansible_check_mode and mesh__responses | map(attribute='code', default='') | unique | list == ['no_server']
  else {}) }}
mesh__record: "{{ mesh__answer.found | default([]) | selectattr('name', 'equalto', mesh__name | string) | first | default({}) }}"
mesh__joined: "{{ mesh__record.status.state | default('unknown') != 'unknown' }}"
mesh__connected: "{{ mesh__record.status.state | default('unknown') == 'connected' }}"
# A takeover resets the node, so its current record says nothing about what it needs after the join.
mesh__updates_node: >-
  {{ mesh__answer.item is defined and (mesh__record.spec is not defined or mesh__join_first
  or (mesh_services is defined or mesh_node_services is defined) and mesh__record.spec.services | default([]) != mesh__allowed
  or mesh_node_labels is defined and mesh__record.spec.labels | default({}) != mesh_node_labels) }}

mesh__is_node: "{{ mesh__identity.exists and not mesh__identity.displaced }}"
mesh__has_rule: "{{ mesh__agent_settings.join.rule | default('', true) | length > 0 }}"
mesh__has_credential: "{{ mesh__has_rule or mesh_join_token | length > 0 }}"
# A host that uses a join rule needs no token. A host with an identity uses its token only if the servers reject the identity.
mesh__joins: >-
  {{ not mesh__has_rule and (not mesh__is_node
  or (mesh__answer.item is defined and (not mesh__joined or (mesh_node_replace | bool and not mesh__connected)))) }}
# A node can be ephemeral, or open to a takeover, only if the join creates it. In that case, the role updates the node afterward.
mesh__join_first: "{{ (mesh__has_credential or mesh_node_forget_after | length > 0) and not (mesh__is_node and mesh__joined) }}"
mesh__updates_after_join: "{{ mesh__join_first and mesh__answer.item is defined }}"

mesh__drain_reason: rolling update by Ansible
# The services that have a healthy instance on this host, and those that have none elsewhere.
mesh__served_here: >-
  {{ mesh__instances.found | selectattr('ref.parts.2', 'equalto', mesh__name | string) | list
  | meshd.mesh.lost_services([mesh__name | string]) }}
mesh__only_here: "{{ mesh__instances.found | meshd.mesh.lost_services([mesh__name | string]) }}"

mesh__nomad_settings:
  containers: {}
  nomad: {}
  consul_api: {default_token_file: /etc/meshd/consul-api.token}
  dns: {addresses: ["127.0.0.1:7453", "127.0.0.1:8600"], consul: {}}
mesh__consul_token: "{{ mesh__agent_settings.consul_api.default_token_file | default('', true) }}"
# Nomad gets no token if its tasks would inherit CONSUL_HTTP_TOKEN_FILE, and the agent recognizes its process instead.
mesh__nomad_tokenless: >-
  {{ mesh__nomad_version | length > 0 and mesh__nomad_user.stdout | default('root', true) in ['root', 'nomad'] and
  ('CONSUL_HTTP_TOKEN_FILE' not in (mesh__denylists.stdout_lines | sort(case_sensitive=true) | last).split('"')[1].split(',')
  if mesh__denylists.stdout_lines | length > 0 else mesh__nomad_version[0] is version('1.9.4', '<')) }}
mesh__nomad_version: "{{ mesh__nomad_program.stdout | default('') | regex_findall('[0-9]+[.][0-9]+[.][0-9]+') }}"
mesh__nomad_files: [/etc/nomad.d/zz-meshd.hcl, /etc/systemd/system/nomad.service.d/meshd.conf]
