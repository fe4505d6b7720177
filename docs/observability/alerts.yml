groups:
  - name: mesh
    rules:
      - alert: MeshHostDown
        expr: up{job="mesh"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: the agent doesn't respond. Traffic continues"

      - alert: MeshProxyDown
        expr: mesh_agent_proxy_scrape_success == 0 or mesh_agent_proxies == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: mesh-proxy doesn't run, or isn't connected to the agent. The services of this host can't be reached"

      - alert: MeshAgentDisconnected
        expr: mesh_agent_connected == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the agent can't reach a server. Traffic continues, but changes don't arrive"

      - alert: MeshPolicyOld
        expr: mesh_agent_policy_age_seconds > 300
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the host last got its intentions {{ $value | humanizeDuration }} ago. Newer denies have no effect"

      - alert: MeshCertificateEnds
        expr: mesh_agent_certificate_alarm == 1 # missing, or less than a quarter of its life is left
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: the certificate of {{ $labels.identity }} isn't renewed"

      - alert: MeshPlanRefused
        expr: mesh_agent_plan_refused == 1 or mesh_agent_proxy_plan_refused == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: mesh-proxy can't use its newest plan, so changes of intentions have no effect. Run meshctl check on the host"

      - alert: MeshDefinitionsBroken
        expr: mesh_agent_definition_errors > 0 or mesh_agent_registration_refusals > 0 or mesh_agent_listeners_waiting > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: there is a problem with a service file, a registration or a local port. Run meshctl check on the host"

      - alert: MeshDenials
        expr: sum by (source, destination) (rate(mesh_denials_total[5m])) > 0
        for: 10m
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.source }} may not call {{ $labels.destination }}. Run meshctl denials"

      - alert: MeshDestinationGone
        expr: sum by (instance, reason) (rate(mesh_request_failures_total{direction="outbound", reason=~"no-healthy-instance|connect-failed"}[5m])) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: requests fail because no instance accepts them ({{ $labels.reason }})"

      - alert: MeshProxyOverloaded
        expr: max_over_time(mesh_overload_level[5m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: mesh-proxy refuses new connections, because it is near its memory limit"

      - alert: MeshLimitNear
        expr: mesh_upstream_limit_used / mesh_upstream_limit > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: {{ $labels.source }} uses over 80 % of its limit of {{ $labels.limit }} to {{ $labels.destination }}"

      - alert: MeshErrorsHigh
        expr: |
          sum by (source, destination) (rate(mesh_requests_total{direction="outbound", class=~"5xx|none"}[5m]))
            / sum by (source, destination) (rate(mesh_requests_total{direction="outbound"}[5m])) > 0.05
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.source }} → {{ $labels.destination }}: {{ $value | humanizePercentage }} of requests fail"

      - alert: MeshHandshakesFail
        expr: sum by (instance, reason) (rate(mesh_handshake_errors_total[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: TLS handshakes fail on the mesh port ({{ $labels.reason }}). Check the clocks, and who connects"

      - alert: MeshAccessLogLoses
        expr: rate(mesh_access_log_dropped_total[5m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the access log loses lines ({{ $labels.reason }})"

      - alert: MeshServerDown
        expr: up{job="mesh-server"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: the server doesn't respond"

      - alert: MeshServerErrors
        expr: sum by (instance, code) (rate(mesh_server_requests_total{code=~"5.."}[5m])) > 0.05
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: API requests fail with {{ $labels.code }}. The server's log has the cause"

      - alert: MeshNodesLost
        expr: mesh_server_nodes_lost > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} nodes are disconnected. Their instances are used last"

      - alert: MeshNodesHeld
        expr: mesh_server_nodes_held > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} nodes stopped responding at the same time. Check the network. If they are really gone, run meshctl node release"

      - alert: MeshServerTrouble
        expr: |
          mesh_server_state_unreadable > 0
            or mesh_server_certificate_expiry_timestamp_seconds - time() < mesh_server_certificate_lifetime_seconds / 4
            or mesh_server_root_expiry_timestamp_seconds - time() < 30 * 86400
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: the server can't read some of its data, or a certificate of the server or the CA expires soon"

      - alert: MeshNoLeader
        expr: mesh_server_raft_leader_contact_seconds > 5
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: there is no leader. Changes are refused, but traffic continues. Start the missing servers, or see docs/operations/disaster-recovery.md"

      - alert: MeshStoreDown
        expr: mesh_server_store_contact_seconds{store!="raft"} > 5
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: {{ $labels.store }} doesn't answer. Changes are refused, but traffic continues. Run meshctl check"

      - alert: MeshServersApart
        expr: mesh_server_raft_servers_apart > 0
        labels: {severity: critical}
        annotations:
          summary: "the data of {{ $value }} servers differs from the leader's. Keep a copy of their data_dir to find the cause, and replace them"

      - alert: MeshAuditBroken
        expr: mesh_server_audit_broken > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: the audit log can't be written, so changes are refused. Check the disk"

      - alert: MeshAuditFlood
        expr: rate(mesh_server_audit_suppressed_total[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: there are too many denied requests for the audit log. Run meshctl audit tail --outcome denied"

      - alert: MeshSnapshotOld
        expr: |
          time() - max(mesh_server_snapshot_last_timestamp_seconds) > 3 * max(mesh_server_snapshot_interval_seconds > 0)
            or increase(mesh_server_snapshot_failures_total[1h]) > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "there is no new scheduled snapshot. The servers' logs have the cause"
