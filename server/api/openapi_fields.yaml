# Descriptions for the schemas of /v1/openapi.json, by schema and JSON field. The key "_" describes the schema itself.
# Fields whose name says it all have none, and the manual describes the fields of resource specs.

# Resources

Item:
  _: A resource. `spec` is the resource as you wrote it, with the same fields as in a manifest.
  ref: The resource's kind and the parts of its name, as `POST /v1/delete` accepts them.
  revision: The revision of the resource's last change, for conditional writes.
  status: >-
    The resource's current state. Its schema depends on the kind: NodeStatus, ServiceStatus, InstanceStatus, RouteStatus, RolloutStatus, GatewayStatus,
    JWTProviderStatus, FederationStatus, SetStatus, or peers.Status for a peer mesh.

List:
  continue: Pass this as the `continue` parameter to get the next page. The last page has none.

Position:
  _: A point in the history of the mesh's state.
  generation: Changes when a snapshot is restored.
  revision: Increases with each write within a generation.

NodeStatus:
  state: >-
    `connected` while the agent is connected to a server. `stale` once it has been disconnected for 10 seconds, when other hosts use its instances only as
    a last resort. `left` if the agent left the mesh, its machine shut down, or it was disconnected long enough for its instances to be removed. `unknown`
    if the node has never joined, or if its ephemeral host was forgotten.
  drain_since: When the current drain started. Pass it as `since` to stop only this drain.
  datacenter: The datacenter name that the node's Consul-compatible API reports.
  proxy: Set to `envoy` if the node runs Envoy.
  problems: The problems that the host reports, most severe first.
  shut_down: The time of an orderly shutdown. It is set until the agent returns.
  forget_after: Set if the node is ephemeral.
  forgotten: Set if the ephemeral host was forgotten, and only the node's record remains.
  implicit: Set if the servers will delete the node's record along with its host, task or pod.
  certificate_expired: When the certificate of a disconnected node expired. Its host must then join again.

ServiceStatus:
  stale: The number of instances on disconnected nodes.
  down: The number of instances that their node can't serve.
  egress: Set if the service represents external hosts, and needs no instances.
  implicit: Set if the service was created by its instances, and hasn't been declared.
  differences: How the instances' ports differ from the service's.
  routed: Set if the service has no instances and its calls are routed elsewhere, or if none is healthy and its route has moved all calls to peer meshes.
  routing_problem: Which calls to a routed service fail, if any.
  peers: The peer meshes that can serve the service's calls.
  failed_over: Set while peer meshes replace the service's unhealthy instances.
  problems: The problems that hosts report about the service.

InstanceStatus:
  health: >-
    `passing`, `warning`, `critical` or `unknown`.
  stale: Set if the instance's node is disconnected.
  down: Why the instance's node can't serve it.

Ejected:
  by: The nodes that have ejected the instance, and their reasons.
  callers: The number of nodes that call the service.

RouteStatus:
  fault_ends: When each injected fault ends, keyed by the index of its rule.

GatewayStatus:
  nodes: The nodes that run the gateway's service.

JWTProviderStatus:
  keys: The IDs of the accepted keys.
  withdrawn: The accepted keys that the issuer no longer publishes.
  error: Why fetching the keys currently fails.
  failing: When the failure started.

SetStatus:
  members: The `ref` of each resource in the set.

Problem: &problem
  code: An alert code, such as `proxy_down`. Future versions may add codes.
  kind: >-
    Refines the code. The code `plan` includes the kinds `proxy-hung` and `upstream-missing`. The code `unreachable` has `refused`, `timeout`,
    `unreachable`, `reset`, `tls` and `other`.
  subject: Distinguishes problems of one kind. For `upstream-missing`, it is the missing service.
  severity: >-
    `down` if instances receive no traffic, and otherwise `error` or `warning`.
  advisory: Set if the problem raises no alert.
  peer: The peer mesh that a mesh gateway can't connect to.
  port: The port that a mesh gateway can't open.
  text: A description that can change between versions. Scripts should use `code`, `kind` and `subject`.

HostProblem:
  <<: *problem
  "on": The node that reports the problem.

# Writes

ApplyRequest:
  dry_run: Validates the write and reports its changes, without writing anything.
  set: Makes the resources members of this set. Requires `set:write`.
  prune: Deletes the set's members that aren't in the request.
  prune_connected: Allows pruning a node whose host is connected, which otherwise fails with `conflict`.

DeleteRequest:
  resources: The `ref` of each resource to delete.
  prune: When a set is deleted, also deletes its members.
  prune_connected: Allows pruning a node whose host is connected, which otherwise fails with `conflict`.

Result:
  digest: Returned by a dry run. Repeat the request with `?digest=` to commit only what you reviewed.
  effect: >-
    What the change does to live calls. A dry run has it unless you send `Mesh-Effect: skip`, and a real write has it if you send `Mesh-Effect: include`.
  warnings: For a drain, these include the services that no other node provides.
  warning_codes: >-
    Maps some of the warnings to a stable code: `rolled_back` for a rollout that stays rolled back, `already_serving` for one that has nothing to do,
    `datacenters_differ` if a caller's access differs between datacenters, and `feature_level` if the write raises the cluster's feature level.

Change:
  change: >-
    `created`, `updated`, `unchanged` or `deleted`. Declaring an implicit service counts as `updated`, even if its spec stays the same. A drain returns
    `drained`, `undrained` or `unchanged`.
  before: The spec before the change.
  after: The spec after the change. In the dry run of an action on a rollout, it has the resulting `percent`.
  managed_by: >-
    Set in a dry run if the resource belongs to a set (`set:NAME`), or is an intention, route or rollout that Terraform has written (`terraform`).

PreviewRequest:
  _: A change to preview. Send `resources` and `delete`, or one of `drain`, `undo` and `rollout`.
  resources: The resources to write, as in an apply.
  delete: The `ref` of each resource to delete. Resources that don't exist are ignored.
  drain: The `ref` of a node or an instance, and the `request` that would drain it.
  undo: The `kind` of history (`intention` or `route`), and the `request` that would undo a change.
  rollout: The rollout's `ref`, the `action` (`pause`, `resume`, `promote` or `undo`), and the action's `request`.

Effect:
  findings: The first 200 findings, most severe first.
  omitted: The number of further findings.
  incomplete: A sentence for each reason why findings may be missing.

Finding:
  type: >-
    `cut` if a live caller loses its access or its destination, `may_cut` if that depends on something that isn't recorded, `unprotected` if a protection
    is removed, and `gain` if a caller gains access.
  open: The number of open sessions.
  last: The time of the caller's latest call.

DanglingReferences:
  references: Up to 200 references that are visible to the token, with probable mistakes first.

DanglingReference:
  nearest: The most similar name that exists.

History:
  transactions: The retained transactions, newest first. Routes and service policies have a separate history from intentions.

Transaction:
  by: The author of the change.
  note: Identifies a special operation, such as `undo 8841` or `set shop`.

UndoRequest:
  revision: The transaction to revert.
  force: Overwrites resources that have changed since the transaction. Otherwise, the request fails with `conflict` and lists them in `fields`.

ExportRequest:
  resources: Up to 500 resources, in the same form as for an apply.
  import: Adds import blocks to the Terraform configuration.

Manifest:
  name: The file's name, whose extension determines its format.
  text: The file's content, up to 64 KiB.

Matches:
  matches: >-
    Up to 12 services. The query matches a substring of a service's name, or of an instance's tag, metadata, node, ID, zone or address. Prefix it with `~`
    to use a regular expression.

# Drains and propagation

DrainRequest:
  _: Each request replaces the settings of the previous one.
  close_sessions_within: Also closes the open sessions, over a duration from `1s` to `24h`.

DrainStatus:
  drained: >-
    Whether the resource itself is drained. For an instance, this ignores a drain of its node, as do `since`, `reason` and `close_sessions_within`.
  open_sessions: The number of TCP connections, UDP links, requests and streams that callers have open to it.
  sessions: The open sessions, in groups. Requires `service:read` for the destination.
  incomplete: Why there may be more sessions than `open_sessions`.
  position: Pass this to `GET /v1/rollout`, with `services` as `callers_of`, to wait until no new sessions arrive.

SessionGroup:
  since: When the group's oldest session started.

Rollout:
  _: How far proxies have applied a change. This is unrelated to canary releases. The request must have `service` or `callers_of`.
  done: True once all affected proxies have applied the change.
  services: The number of `applied` and `total` proxies of each service. Services that you can't read are counted, but not listed.
  closed: The number of connections that these proxies have closed because of denials since they started.
  refused: The proxies that rejected the change.
  mismatched: >-
    The proxies whose configuration differs from the servers' state, which aren't counted until it is repaired. Also lists rejected hosts that still run
    one of the services.
  warnings: Names the nodes that have shut down, but still have a valid certificate for one of the services. They don't affect `done`.

# Intentions

AccessRequest:
  _: Describes a request. Omit `method` and `path` to describe a connection instead.
  source: A service, `PEER:SERVICE` or a SPIFFE ID.
  destination: A service or `PEER:SERVICE`.
  port: The name of the destination's port.

Access:
  allowed: Whether the intentions allow the call. If `peer` is set, it means only that this peer mesh doesn't rule the call out.
  reason: The reason for the decision, or `depends-on-request` if you asked about a connection and the intention has HTTP rules.
  intention: The intention that determined the result.
  rule: The zero-based index of the matching rule, or -1.
  observed: What an intention in observe mode would do.

Explanation:
  _: How the mesh would handle a call. Only `now` and `records` depend on whether real calls succeed.
  verdict: The result that `meshctl explain` prints.
  next: Suggested commands.
  routing: Set if the service has a route or service policy, or if the call crosses sites.
  records: The proxies' records of the error or trace ID, for `GET /v1/explain/{id}`.
  now: >-
    The last minute of real calls. It is set with `?now=true`, which waits up to 4 seconds for the hosts. Counts require `service:read` for either side,
    and the main failure's details require `service:tap` for the destination.

Activity:
  alerts: The alerts that the facts mention.

Fact:
  mark: >-
    `ok`, `warn` or `fail`.
  verdict: Set to `no-evidence` if nothing was observed.

Routing:
  rule: The index of the matching rule, or -1.
  ways: The targets of the call, unless it gets a `redirect`.
  other_targets: The targets of the remaining rules, if the request has no method and path.

Way:
  peer: Set if the target is in a peer mesh.
  timeouts: A timeout that is off is omitted, except that `idle` is then `0s`.

ApplicableIntentions:
  _: The intentions that apply to a source, a destination or both, including wildcards. The filters of `GET /v1/intentions` don't expand wildcards.
  items: The intentions, in order of precedence.
  incomplete: Set if the token can't read all of them.

ApplicableIntention:
  state: >-
    `active`, `overridden`, `expired`, `observed` or `inactive`.

Observed:
  calls: The calls whose outcome would change if observe mode ended.
  outdated: The number of calls whose intentions have changed since.
  silent: The hosts whose counts are missing.
  inexact: The hosts whose counts are approximate.

EnforceRequest:
  source: Omit it to enforce everything that is in observe mode for the destination.
  alone: Proceeds even if an overlapping intention that is at least as specific would remain in observe mode. Otherwise, that fails with `conflict`.

Suggestion:
  calls: The number of recorded calls.
  since: When the recording started.
  intentions: The specs of the suggested intentions.
  never_allowed: The number of calls that were omitted because the request lacks `denied=true`.

PlanRequest:
  intentions: The specs to write.
  delete: The intentions to delete.
  prune: The name of a set. Previews deleting the set's intentions that aren't in `intentions`.
  only: Previews deleting every intention that isn't in `intentions`.
  since: Ignores calls that were last seen before this time.

Impact:
  calls: The number of recorded calls.
  since: When the recording started.
  breaks: The recorded calls that the change would deny.
  opens: The recorded calls that the change would allow.
  unsure: The recorded calls whose outcome can't be determined.

AffectedCall:
  count: The number of calls in the last 24 hours.

# Traffic

Answer:
  _: >-
    Data that the servers collect from the proxies on demand. `/v1/tap` and `/v1/top` stream it as server-sent `answer` events until you close the
    connection.
  records: >-
    Requests and TCP connections. `/v1/denials` returns the newest first. `/v1/outside` returns one for each host, caller, external name and result, with
    the number of `calls`.
  sample: For `/v1/top`, cumulative counters for each pair of services since the mesh-proxy process (`session`) started.
  dropped: The number of records that were dropped because the client or a host couldn't keep up.
  caught: For `/v1/tap`, all hosts are streaming, so the output is complete from here on.
  hosts: The number of hosts that were queried.
  silent: The hosts that didn't respond in full within 3 seconds, each with the reason.
  kept: The number of denials that each proxy retains, and the time before which records have been discarded.

Record:
  _: A request or a TCP connection. Fields without a description are the same as in the access log.
  verdict: >-
    `passed`, `denied` (by an intention), `limited` (by a rate limit), `refused` (the caller had no valid certificate, or an ingress gateway rejected it)
    or `failed` (a proxy error).
  outcome: >-
    What the call counts as in the traffic history: `success`, `client-error`, `error`, `denied` or `limited`. Only servers set it.
  node: The node that handled the call.
  port: The destination port.
  plan: The position of the proxy's configuration.
  path: The path, truncated to 256 bytes.
  opened: Marks the start of a TCP connection. A second record follows when it closes.
  cause: Why the call wasn't forwarded.
  failure: >-
    For `connect-failed`, the class of `cause`: `refused`, `timeout`, `unreachable`, `reset`, `tls`, `handshake` (the TLS handshake timed out) or `other`.
  limit: For `overload`, the limit that was reached.
  error_id: The `mesh-error-id`. TCP connections have one too.

Limit:
  origin: >-
    `service_policy`, `upstream` or `default` for a circuit breaker, which also has the other fields. Otherwise, `proxy`.

Report:
  total: The number of flows before `limit` was applied.
  hosts: The number of hosts that responded.
  silent: The hosts whose traffic may be missing. You need `node:read` to see their names.
  inexact: The hosts that reported a different time range, and the filters that had to omit requests. You need `node:read` to see host names.

Flow:
  source: >-
    A SPIFFE ID. A flow with neither a source nor a destination aggregates the traffic that a proxy couldn't track separately, because it had reached its
    limit.
  destination: A SPIFFE ID. With `by=site`, it is the site's default service, or else the gateway.
  port: Set with `by=call` and `by=endpoint`.
  method: Set with `by=call` and `by=endpoint`. TCP has no method, and `*` means that the method wasn't recorded.
  path: A path template, with `by=call` and `by=endpoint`.
  class: With `by=call`, the status code divided by 100.
  status: >-
    The status code, with `by=status`, or with `by=call` and a `status` filter. It is omitted if there was no response, or if only the class was recorded.
  decision: >-
    With `by=call`, one of `passed`, `denied`, `limited`, `failed` (a proxy ended the call) and `refused` (the process wasn't the source's workload).
  observation: With `by=call`, what an intention in observe mode would have done.
  node: The instance's node with `by=instance`, and the node that counted the cut with `by=cut`.
  time: The time of the step, with `by=time`.
  site: With `by=site`, the result at the ingress gateway in `source`.
  cut: With `by=cut`, why sessions were closed, and by which proxy.
  requests: The number of HTTP requests. With `by=instance`, each attempt counts separately.
  sessions: The number of TCP sessions. With `by=cut`, the number of sessions and requests that were cut.
  rate: Requests and sessions per second.
  active_seconds: The part of the time range that meshctl's tables use for rates.
  errors: The calls that count as errors.
  denied: The calls that a policy denied.
  limited: The calls that a rate limit rejected.
  client_errors: The requests that ended with a 4xx status or an equivalent gRPC status, excluding `denied` and `limited`.
  observed: The calls that an intention in observe mode would have denied.
  injected: The calls that an injected fault affected.
  abandoned: The attempts that the client canceled.
  retries: The attempts after each call's first.
  p50_ms: The median latency. Like the other percentiles, it is measured to the end of the response, or to the response headers with `by=instance`.
  tcp_open: The TCP sessions that are open now. It is omitted if the time range ends in the past. With `by=time`, only the last step has it.
  bytes_sent: The bytes that TCP sessions sent to the destination during the time range.
  bytes_received: The bytes that TCP sessions received from the destination during the time range.
  tcp_response_p50_ms: The median TCP response time.
  tcp_responses: The number of responses behind the percentiles of the TCP response time.
  waiting: >-
    The requests that are waiting now. It is omitted if there are none, if the time range ends in the past, and with `by=time`, `by=status` or `by=cut`.
  verdict: Whether the calls work.
  evidence: A phrase that says what the verdict is based on.
  first: When the flow was first seen in the time range. With `by=edge` or `by=call`, it is the first time that the servers have on record.
  last: When the flow was last seen in the time range. With `by=edge` or `by=call`, it is the last time that the servers have on record.

SiteResult:
  rejection: Why the gateway rejected the calls. It is omitted if they were accepted.
  regression: Set if the rejected calls used to succeed.

Cut:
  by: >-
    The proxy that closed the sessions: `caller` or `destination`.
  reported_by: >-
    The proxy that counted them: `caller` or `destination`.

Timeline:
  events: >-
    The events, newest first. An event is visible if you can read the resource, service or node that it concerns, or the source of a cut. All other events
    require `operator:read`.

TimelineEvent:
  kind: >-
    `apply` if a resource was written, deleted or drained, for at most 200 resources per transaction. `registration` if an instance was registered,
    updated or removed, or a node left. `health` if an instance's health changed, or a node became unreachable or recovered. `ejection` if a caller
    ejected an instance, at most once a minute for each instance and reason. `cut` if a proxy closed sessions or requests in progress, at most once a
    minute for each pair of services, host and reason. `certificate` if a certificate was issued to a node or an ingress gateway, or the CA changed.
    `leader` if a server became the leader. `rollout` or `drill` if one changed state.
  added: Set if a `registration` event added the instance.
  health: The instance's new health, in a `health` event.
  detail: >-
    `removed` or `new-version` in a `registration` event, and `crashed` or `starting` in a `health` event.

# Adoption

Discovery:
  _: >-
    The TCP connections that bypass the mesh. Hosts without `discover = true` observe only their protected ports. You see a call if you can read either
    end: its service or, if it has none, its node. Callers and hosts that you can't read are listed without names.
  workloads: The defined and proposed instances.
  calls: One entry for each caller and address.
  ignored: The clients that don't count as callers.
  lost: The captured connections that never reached the caller's proxy since its agent started.

DiscoveryHost:
  observed: How long the host has observed its traffic.
  unknown: >-
    Why the host's traffic is unknown: `silent`, `disabled`, `failed`, `overflow`, or `conflict` if it reports another node's address.
  connect: >-
    `held` if the host holds connections to adopted addresses until the destination accepts them, and otherwise `unprivileged` or `unavailable`.

DiscoveredPort:
  localhost: The loopback addresses at which the host captures callers once the port is closed.
  shared: The port's addresses in use that other hosts have too.

DirectCall: &direct-call
  open: The number of connections that are open.
  refused: The number of connections that were refused.
  idle: The time since the latest connection.
  routed: Set if the caller's new connections go through the mesh.
  connected: Set if a host saw a connection succeed.
  replaced_by: The unit that seems to have taken over from a removed cron job.

IgnoredCall:
  <<: *direct-call
  reason: >-
    `failed` or `scan`.

LostCall:
  <<: *direct-call
  blocked: Set if no connection has reached the proxy since.

Coverage:
  _: >-
    The pairs of a caller and a defined or proposed service over the last 8 days. All clients outside the nodes count as one caller. Calls to other ports,
    such as SSH, and to addresses outside the nodes aren't counted.
  protected: The pairs that use only the mesh, where all hosts of both services observe completely.
  direct: The pairs that have an open direct connection, or have had one and are now neither routed nor refused.
  unknown: All other pairs, including those where either service has a UDP port. An unobserved service without known callers counts as one pair.

PathTestRequest:
  _: A test of the paths that an adoption step would use. It changes nothing, and takes a few seconds if a path is blocked.
  preserve_dialed_address: The value that the adoption will have.
  paths: Up to 256 paths. Only registered instances, and registered callers that you can read, are tested.

CallPath: &call-path
  from: The caller's node.
  to: The instance's node.
  instance: The instance's ID.
  address: The address that the caller dials.

TestedPath:
  <<: *call-path
  verdict: Unless it is `good`, the path also has `hop` and `reason`.
  hop: >-
    `mesh-port` or `application`.
  source: The address from which the caller's host connected to the mesh port, if that port is at another IP address than `address`.

# Joining and peering

JoinTokenRequest:
  _: >-
    A request for a one-time token has `node`. A request for a reusable token has `name_prefix`, `services`, `max_uses` and `ttl`, and neither `node` nor
    `replace`.
  services: The services that the node may run. The request fails with `conflict` if an existing node may run more than these.
  ttl: How long the token is valid. The maximum for a reusable token is `90d`.
  replace: Admits a rebuilt host under a name that is in use.
  new_node: Fails with `conflict` if the node has joined or was revoked, unless `replace` is set.
  name_prefix: You need `join_token:write` for every name that starts with this prefix.
  forget_after: Makes the node ephemeral.

JoinToken:
  node_revoked: Set if the node has been revoked.
  warning_codes: Maps a warning to `node_joined` if the node has already joined.

JoinTokens:
  tokens: >-
    The tokens, without their secrets. You don't need service permissions for those that you created. Filtering by node includes the reusable token that
    admitted it.

JoinTokenInfo:
  state: >-
    `unused`, `used` or `expired`. A reusable token is `active` until it is `expired`, or has reached its limit and is `used`. You can revoke a reusable
    token in any state.
  nodes: The nodes that a reusable token has admitted. Those that were forgotten are in `forgotten`.
  creator_state: >-
    `unauthorized` if the token's creator has lost a required permission, or `inactive` if the creator has no valid token or login.
  root_state: >-
    `retiring` or `retired` if an unused or active token must be replaced because of a root rotation.

PeerTokenRequest:
  _: Creates the peer resource if it doesn't exist.

PeerJoinRequest:
  _: Creates the peer resource if it doesn't exist.

peers.Status:
  state: >-
    `unpaired`, `invited`, `connected`, `unreachable` or `ended`.
  no_way: Set if there is no route to the peer mesh, or if no mesh gateway is connected to it.
  listing_problem: Why Consul lookups in this datacenter fail or are incomplete.

# API tokens and logins

TokenRequest:
  ttl: How long the token is valid. You can omit it, but not set it to null or 0.
  secret: Your own secret, which makes the request safe to retry. The response then omits it.

TokenUpdate:
  ttl: If you omit it, the expiration time doesn't change.

NewToken:
  secret: The token's secret, which only this response contains.

Token:
  expired: Set if the token has expired.

DeletedToken:
  revoked: The accessors of the API tokens, and the numbers of join and peering tokens, that were revoked with it.

Whoami:
  peers: The trust domain of each peer mesh.

CanRequest:
  accessor: Checks this token instead of the caller's.

LoginStart:
  code_challenge: A PKCE challenge, made with the S256 method.

LoginPrompt:
  url: The URL to open in a browser.
  interval: For a device login, the number of seconds between polls.
  expires_in: For a device login, the number of seconds until the code expires.

LoginGrant:
  _: Send `code_verifier`, and either `code` with `redirect_uri`, or `device_code`.

Login:
  pending: Set until a device login is confirmed.
  slow_down: Set if the client should poll less often.

WorkloadLogin:
  rule: The name of a join rule that has a `login` block.
  jwt: The workload's or pipeline's identity.

# Alerts

Incident:
  id: To get an incident, you can also use the `incident` field of any of its alerts.

SilenceRequest:
  _: Send `duration`, and one of `alert`, `service` and `node`.

# Operating the servers

CARotateRequest:
  _: The fields correspond to the flags of `meshctl ca rotate`, and are all optional.
  certificate: A certificate in PEM format.

CAStatus:
  fingerprint: The hash of all of the trust domain's root certificates.
  rotation: The current or most recent rotation.
  first_expiry: The certificate that expires first.
  notes: Limitations of the CA, and other advice.
  unverified: In the dry run of a rotation to Vault or step-ca, what the real request needs. The other fields then have the current status.

CARoot:
  role: >-
    `signing`, `next` or `leaving`.

CARequest:
  csr: The certificate signing request, in PEM format.

Certificate:
  root_removed: Set in a list of certificates once a rotation has removed the certificate's root.

RevokeRequest:
  _: Send either `node` or `serial`.

RotateKeyRequest:
  _: Safe to retry. Poll `GET /v1/operator/keys` until `rotating` is false.
  key: The ID of the new cluster key.

TransferRequest:
  to: The name of the server that should become the leader. It is optional.

MigrateRequest:
  to: The target store, such as `etcd`.

Restored:
  before: The position before the restore.
  changes: How many records of each kind the restore adds, changes and removes.
  hosts: The hosts that joined or left after the snapshot.
  reopened: The calls that the restore allows again.
  warnings: These include a warning if the restore raises the cluster's feature level.

AuditLog:
  _: With `follow=true`, the server streams this as server-sent `answer` events.
  silent: The servers that didn't respond.

TargetGroup:
  _: A node, for Prometheus HTTP service discovery. Targets use port 7490 unless you specify `port`.
  labels: >-
    `node`, `__meta_mesh_node`, `__meta_mesh_version`, `__meta_mesh_connected`, and `__meta_mesh_label_NAME` for each of the node's labels. Characters
    that Prometheus doesn't allow become `_`. If two names then collide, the second gets the suffix `_2`.

Status:
  server: The server that handled the request.
  position: The position of this server's data.
  cluster: The cluster's ID, which stays the same across upgrades, restores and recoveries.
  nodes: The number of nodes.
  connected: The number of connected nodes.
  held: The quarantined nodes.
  members: The servers, listed without contacting them.

ProxyStatus:
  refused: Why the proxy rejected its configuration.
  mismatch: How the proxy's configuration differs from the servers' state.
  behind: Set if the proxy has pending changes, and has applied none of them for 5 seconds.
  host_checks: The tests that the proxy's host currently passes.

Members:
  _: What each server reports. If a server doesn't respond, the request takes two seconds.
  held: The quarantined nodes.

Member:
  id: A server that has lost its data rejoins with the same name and a new ID.
  address: The `host:port` at which other servers reach it.
  agents: The number of connected agents.
  position: The position of its data.
  applied: The last Raft log entry that it has applied.
  contact: The seconds since its last contact with a leader that has a quorum.
  state: >-
    `equal` or `different`, depending on whether its data matches the leader's. The data is compared once a minute.
  strangers: The servers of another cluster that it has encountered.
  broken: Its current failures, such as failing scheduled snapshots, an unwritable audit log or a full disk.
  broken_kinds: Maps each entry of `broken` to a stable kind, such as `snapshots`, `audit-log` or `disk-full`.
  clock_ok: Set if its clock is within a minute of the servers' median.
  clock_warning: A warning if its clock is up to 5 minutes off.
  problem: Why the server didn't respond.
