#!/usr/bin/env bash
# Runs the programs of a release in a network namespace, and archives the state that they write.
# Run it once for each release, as root, and commit the archive. Its keys protect nothing.
#
#   record.sh PROGRAMS testdata/VERSION.tar.gz
#
# If the release has a new kind or feature level, use it here or in testdata/mesh.yaml first.
# 0.1.0 lacks most features, so it skips the functions that use them, and has its own manifest.
# VERSION-supplement.tar.gz uses that manifest too, and holds what the archives of 0.2.0 to 0.6.0 lack:
# Consul API registrations, capture rules and the contents of etcd.
set -euo pipefail
programs=$(realpath "${1:?usage: record.sh PROGRAMS ARCHIVE}") archive=$(realpath -m "${2:?usage: record.sh PROGRAMS ARCHIVE}")
if [[ ${3:-} != --isolated ]]; then
	exec unshare --net --uts --cgroup --pid --fork --kill-child --mount-proc "$0" "$programs" "$archive" --isolated
fi
ip link set lo up
hostname recorder
testdata=$(realpath "$(dirname "$0")/testdata")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
umask 077
mkdir expected {agent,offline,pruned}.d
export PATH=$programs:$PATH MESH_ADDR=unix://$work/server/admin.sock

await() {
	for _ in {1..300}; do
		"$@" >/dev/null 2>&1 && return
		sleep 0.2
	done
	"$@"
}

server() { # server NAME TRUST_DOMAIN ADDRESS [SETTING...]
	printf '%s\n' 'name = "s1"' "trust_domain = \"$2\"" "data_dir = \"$work/$1\"" "bind = \"$3\"" "${@:4}" >"$1.hcl"
	meshd server --config "$work/$1.hcl" --log-level error &
	await meshctl --addr "unix://$work/$1/admin.sock" get namespaces
}
other() { meshctl --addr "unix://$work/other/admin.sock" "$@"; }
get() { curl --silent --show-error --fail --unix-socket server/admin.sock "http://mesh/v1/$1"; }
has() { get "$1" | grep "$2"; } # has PATH PATTERN

agent() { # agent DIRECTORY NODE ADDRESS JOIN_SETTINGS [BLOCK]
	cat >"$1.hcl" <<-EOF
		node_name    = "$2"
		advertise    = "$3"
		servers      = ["127.37.0.1:7400"]
		data_dir     = "$work/$1"
		services_dir = "$work/$1.d"
		socket       = "$work/$1.sock"
		group        = "root"
		join {
		  $4
		}
		proxy {
		  socket = "$work/$1-proxy.sock"
		  user   = "root"
		}
		${5:-}
	EOF
	meshd agent --config "$work/$1.hcl" --log-level error &
}

certify() { openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -days 36500 -subj "/CN=$1" -keyout "$1.key" -out "$1.pem" "${@:2}"; }

stop() {
	kill "$1"
	wait "$1"
}

# The other mesh connects to this one, so a server that opens the state dials nothing.
create_resources() {
	server other other.test 127.37.0.2
	other_pid=$!
	meshctl apply --set base -f "$testdata/mesh.yaml"
	certify fleet
	jq -n --arg pem "$(other ca roots)" --rawfile fleet fleet.pem '[
		{kind: "federation", name: "partner.test", bundle: $pem},
		{kind: "join_rule", name: "fleet", x509: {ca_pem: $fleet}, match: {dns: "*.example.com"}, node: "{host}", services: ["web"],
			takeover: true, forget_after: "30m"},
		{kind: "join_rule", name: "batch", x509: {ca_pem: $fleet}, match: {dns: "*.example.com"}, node: "{host}", services: ["worker"]}
	]' >trust.json
	meshctl apply -f trust.json
	meshctl peer token site-b >peer.token
	other peer join site-a --token-file peer.token
	meshctl token join --name-prefix web- --services web --max-uses 500 --ttl 30d --forget-after 30m --takeover >/dev/null
}

# After a rotation, the stored secrets need the second key, and the audit log needs both.
rotate_cluster_key() {
	meshctl operator keygen new.key
	cat new.key >>server/cluster.key
	await meshctl operator key rotate
}

# A host that a join rule admits, and that then shuts down.
shut_down_host() {
	certify vm-offline -CA fleet.pem -CAkey fleet.key -addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:vm-offline.example.com
	printf 'service "worker" {\n  port = 8080\n  protocol = "tcp"\n}\n' >offline.d/worker.hcl
	agent offline vm-offline 127.37.0.4 "rule = \"batch\"
		roots = \"$(meshd server fingerprint --config "$work/server.hcl")\"
		certificate_file = \"$work/vm-offline.pem\"
		key_file = \"$work/vm-offline.key\""
	await has instances vm-offline
	meshd pre-shutdown --force --socket "$work/offline.sock"
	stop $!
}

# A host whose node is pruned.
prune_host() {
	echo 'node "vm-pruned" { services = ["worker"] }' | meshctl apply --set hosts -f -
	meshctl token join --node vm-pruned >pruned.token
	cp offline.d/worker.hcl pruned.d
	agent pruned vm-pruned 127.37.0.5 "token_file = \"$work/pruned.token\""
	await has instances vm-pruned
	stop $!
	echo 'node "vm-spare" {}' | meshctl apply --set hosts --prune -f -
}

# An acknowledged incident, and a silence.
acknowledge_incident() {
	await has nodes no_such_setting
	await has incidents node_never_joined
	incident=$(get incidents | jq -r 'first(.incidents[] | select(.cause.code == "node_never_joined")).id')
	meshctl alerts ack "$incident" --for 30d --comment "on order"
	meshctl alerts silence --service shop/cart --for 30d --comment "migration"
	get "incidents/$incident" >expected/incident.json
}

consul() { curl --silent --show-error --fail --noproxy '*' -H "X-Consul-Token: $(<server/admin.token)" -X PUT -d "$2" "http://127.0.0.1:8500/v1/agent/$1"; }

register_through_consul_api() {
	await consul service/register '{"Name": "billing", "ID": "billing-1", "Port": 8081, "Tags": ["v1"], "Check": {"TTL": "1h"}, "Connect": {"SidecarService":
		{"Proxy": {"Upstreams": [{"DestinationName": "api", "Datacenter": "site-b", "LocalBindPort": 9192}]}}}}'
	if [[ $(meshd --version) != *v0.2.0 ]]; then # which has no node checks
		consul check/register '{"Name": "memory", "TTL": "1h", "Status": "passing"}'
	fi
	await has instances billing
}

capture_traffic() {
	printf 'service "cron" {\n  workload { user = "nobody" }\n}\n' >agent.d/cron.hcl
	await has instances cron
	await meshctl capture on --confirm 0s --agent-socket "$work/agent.sock"
}

# The same state in etcd. Keys with a lease belong to a running server, so none are left.
copy_to_etcd() {
	etcd --data-dir etcd-data --listen-client-urls http://127.0.0.1:2379 --advertise-client-urls http://127.0.0.1:2379 2>/dev/null &
	await etcdctl endpoint health
	server external mesh.test 127.37.0.6 "cluster_key_file = \"$work/server/cluster.key\"" "bootstrap_token_file = \"$work/server/admin.token\"" \
		'store "etcd" { endpoints = ["http://127.0.0.1:2379"] }'
	meshctl --addr "unix://$work/external/admin.sock" snapshot restore snapshot --yes
	stop $!
	etcdctl get --prefix meshd/ -w json | jq -c '[.kvs[] | select(.lease == null) | {key, value}]' >expected/etcd.json
}

full=false supplement=false contents=(agent expected proxy server snapshot)
if [[ $archive == *-supplement.tar.gz ]]; then
	supplement=true consul_api='consul_api { datacenter = "site-a" }'
fi

if $supplement || [[ $(meshd --version) == *v0.1.0 ]]; then
	server server mesh.test 127.37.0.1
	server_pid=$!
	meshctl apply --set base -f "$testdata/mesh-0.1.0.yaml"
else
	full=true consul_api='consul_api { datacenter = "site-a" }'
	server server mesh.test 127.37.0.1 'alerts { for = "0s" }'
	server_pid=$!
	create_resources
	rotate_cluster_key
	shut_down_host
	prune_host
fi
meshctl token create --role watchers --description ci >expected/ci.token
meshctl token join --node vm-unused --services web >/dev/null

# A host on which web calls api. The proxy's metrics endpoint stands in for api.
# The invalid file makes the host report a problem.
meshctl token join --node vm-a --services web,api,billing,cron >join.token
echo 'service "broken" { no_such_setting = true }' >agent.d/broken.hcl
cat >agent.d/all.hcl <<-EOF
	service "web" {
	  upstream "api" { local_port = 9191 }
	}
	service "api" {
	  port     = 7491
	  protocol = "http"
	  meta     = { version = "v1" }
	}
EOF
agent agent vm-a 127.37.0.3 "token_file = \"$work/join.token\"" "${consul_api:-}"
agent_pid=$!
mesh-proxy --feed "$work/agent-proxy.sock" --state "$work/proxy" --log-level error --drain-timeout 1s &
proxy_pid=$!
await curl --silent --show-error --fail --noproxy '*' http://127.0.0.1:9191/metrics

if $full || $supplement; then
	register_through_consul_api
	capture_traffic
fi
if $full; then
	acknowledge_incident
fi

# What the release itself reports is what later versions must report.
for kind in $(meshctl __complete get '' 2>/dev/null | grep -o '^[a-z_]*'); do
	[[ $kind == members ]] || get "$kind" >"expected/$kind.json"
done
meshctl ca roots >expected/roots.pem
meshctl snapshot save snapshot
for pid in "$proxy_pid" "$agent_pid" ${other_pid:+"$other_pid"} "$server_pid"; do
	stop "$pid"
done
meshctl audit verify server/audit --cluster-key server/cluster.key -o json >expected/audit.json
if $full || $supplement; then
	copy_to_etcd
fi
if $supplement; then
	contents=(agent/consul-api*.json agent/capture.json expected server/cluster.key)
fi
tar --exclude='*.sock' --sort=name --owner=0 --group=0 --numeric-owner -c "${contents[@]}" | gzip -n9 >"$archive"
