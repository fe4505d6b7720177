#!/usr/bin/env bash
# Runs the programs of a release in a network namespace, and archives the state that they write.
# Run it once for each release, as root, and commit the archive. Its keys protect nothing.
#
#   record.sh PROGRAMS testdata/VERSION.tar.gz
#
# If the release has a new kind or feature level, use it here or in testdata/mesh.yaml first.
set -euo pipefail
programs=$(realpath "${1:?usage: record.sh PROGRAMS ARCHIVE}") archive=$(realpath -m "${2:?usage: record.sh PROGRAMS ARCHIVE}")
if [[ ${3:-} != --isolated ]]; then
	exec unshare --net --uts --pid --fork --kill-child --mount-proc "$0" "$programs" "$archive" --isolated
fi
ip link set lo up
hostname recorder
manifest=$(realpath "$(dirname "$0")/testdata/mesh.yaml")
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

server() { # server NAME TRUST_DOMAIN ADDRESS
	printf 'name = "s1"\ntrust_domain = "%s"\ndata_dir = "%s"\nbind = "%s"\nalerts { for = "0s" }\n' "$2" "$work/$1" "$3" >"$1.hcl"
	meshd server --config "$work/$1.hcl" --log-level error &
	await meshctl --addr "unix://$work/$1/admin.sock" get namespaces
}
other() { meshctl --addr "unix://$work/other/admin.sock" "$@"; }
get() { curl --silent --show-error --fail --unix-socket server/admin.sock "http://mesh/v1/$1"; }
has() { get "$1" | grep "$2"; } # has PATH PATTERN

agent() { # agent DIRECTORY NODE ADDRESS JOIN_SETTINGS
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
	EOF
	meshd agent --config "$work/$1.hcl" --log-level error &
}

stop() {
	kill "$1"
	wait "$1"
}

server other other.test 127.37.0.2
other_pid=$!
server server mesh.test 127.37.0.1
server_pid=$!

# Resources. The other mesh connects to this one, so a server that opens the state dials nothing.
meshctl apply --set base -f "$manifest"
certify() { openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -days 36500 -subj "/CN=$1" -keyout "$1.key" -out "$1.pem" "${@:2}"; }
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
meshctl token create --role watchers --description ci >expected/ci.token
meshctl token join --node vm-unused --services web >/dev/null
meshctl token join --name-prefix web- --services web --max-uses 500 --ttl 30d --forget-after 30m --takeover >/dev/null

# After a rotation, the stored secrets need the second key, and the audit log needs both.
meshctl operator keygen new.key
cat new.key >>server/cluster.key
await meshctl operator key rotate

# A host that a join rule admits, and that then shuts down.
certify vm-offline -CA fleet.pem -CAkey fleet.key -addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:vm-offline.example.com
printf 'service "worker" {\n  port = 8080\n  protocol = "tcp"\n}\n' >offline.d/worker.hcl
agent offline vm-offline 127.37.0.4 "rule = \"batch\"
	roots = \"$(meshd server fingerprint --config "$work/server.hcl")\"
	certificate_file = \"$work/vm-offline.pem\"
	key_file = \"$work/vm-offline.key\""
await has instances vm-offline
meshd pre-shutdown --force --socket "$work/offline.sock"
stop $!

# A host whose node is pruned.
echo 'node "vm-pruned" { services = ["worker"] }' | meshctl apply --set hosts -f -
meshctl token join --node vm-pruned >pruned.token
cp offline.d/worker.hcl pruned.d
agent pruned vm-pruned 127.37.0.5 "token_file = \"$work/pruned.token\""
await has instances vm-pruned
stop $!
echo 'node "vm-spare" {}' | meshctl apply --set hosts --prune -f -

# A host on which web calls api. The proxy's metrics endpoint stands in for api.
# The invalid file makes the host report a problem.
meshctl token join --node vm-a --services web,api >join.token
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
agent agent vm-a 127.37.0.3 "token_file = \"$work/join.token\""
agent_pid=$!
mesh-proxy --feed "$work/agent-proxy.sock" --state "$work/proxy" --log-level error --drain-timeout 1s &
proxy_pid=$!
await curl --silent --show-error --fail --noproxy '*' http://127.0.0.1:9191/metrics

# An acknowledged incident, and a silence.
await has nodes no_such_setting
await has incidents node_never_joined
incident=$(get incidents | jq -r 'first(.incidents[] | select(.cause.code == "node_never_joined")).id')
meshctl alerts ack "$incident" --for 30d --comment "on order"
meshctl alerts silence --service shop/cart --for 30d --comment "migration"
get "incidents/$incident" >expected/incident.json

# What the release itself reports is what later versions must report.
for kind in $(meshctl __complete get '' 2>/dev/null | grep -o '^[a-z_]*'); do
	[[ $kind == members ]] || get "$kind" >"expected/$kind.json"
done
meshctl ca roots >expected/roots.pem
meshctl snapshot save snapshot
for pid in "$proxy_pid" "$agent_pid" "$other_pid" "$server_pid"; do
	stop "$pid"
done
meshctl audit verify server/audit --cluster-key server/cluster.key -o json >expected/audit.json
tar --exclude='*.sock' --sort=name --owner=0 --group=0 --numeric-owner -c agent expected proxy server snapshot | gzip -n9 >"$archive"
