# shellcheck shell=sh disable=SC2154,SC2030,SC2031
# Functions for the commands of all scenarios. The test sets the lowercase variables.
umask 077

# meshctl runs "on" the current host, whose agent doesn't listen on the default socket.
meshctl() {
	case "$*" in
	*--agent-socket*) ;;
	top*) set -- --agent-socket="$agent" "$@" --once ;; # instead of pressing Ctrl-C
	check* | explain* | denials* | flows* | debug* | run* | capture* | 'egress observe'* | proxy* | envoy* | 'ingress export'* | 'node leave')
		set -- --agent-socket="$agent" "$@"
		;;
	esac
	command meshctl "$@"
}

# at SERVER COMMAND... runs a command against another server.
at() (
	export MESH_ADDR="unix://$sockets/$1"
	shift
	"$@"
)

# ready SERVER succeeds if the server has a leader.
ready() { at "$1" meshctl get namespace default || ! tail -n 3 "$1.log"; }

# joined succeeds if the current host is connected to a server.
joined() { meshctl check --local --verbose | tee /dev/stderr | grep -q 'connected to server'; }

# service HOST NAME FIELDS [FILE] writes a service file. FIELDS, here and below, is the inside of a YAML flow mapping.
service() {
	mkdir -p "$1.d"
	printf '{kind: service, name: %s, %s}\n' "$2" "$3" >service.tmp
	mv service.tmp "$1.d/${4:-$2}.yaml"
}

# manifest KIND FIELDS writes m.yaml, apply also applies it, and validate checks it.
manifest() { printf '{kind: %s, %s}\n' "$1" "$2" >m.yaml; }
apply() { manifest "$1" "$2" && shift 2 && meshctl apply -f m.yaml "$@"; }
validate() { manifest "$1" "$2" && shift 2 && meshctl validate -f m.yaml "$@"; }

# definition FIELDS checks a service file.
definition() { validate service "name: api, $1" --services; }

# server_config FIELDS and agent_config FIELDS check a configuration file.
server_config() {
	printf '{trust_domain: mesh.test, data_dir: %s/data, bind: 127.0.0.1, port: %s, peer_port: %s, %s}\n' "$sockets" "$p5" "$p6" "$1" >c.yaml
	meshd server --check-config --config c.yaml
}
agent_config() {
	printf '{node_name: a, servers: ["127.0.0.1:%s"], data_dir: %s/data, services_dir: %s, socket: %s, metrics: {address: "off"}, ' "$p5" "$HOME" "$sockets" "$agent" >c.yaml
	printf 'proxy: {socket: %s/feed, mesh_address: 127.0.0.1, mesh_port: %s}, %s}\n' "$sockets" "$p6" "$1" >>c.yaml
	meshd agent --check-config --config c.yaml
}

# job GROUP checks a Nomad job with one group, in HCL with ";" between lines. connect_job takes the inside of a connect block.
job() {
	printf 'job "j" {; group "g" {; network {; mode = "bridge"; }; %s; }; };' "$1" | tr ';' '\n' >j.nomad
	meshctl import consul --jobs j.nomad
}
connect_job() { job "service {; name = \"web\"; port = 80; connect {; $1; }; }"; }

# verify_check FIELDS [FLAG...] imports a Consul service with one check, and verifies the result.
verify_check() {
	printf '{"node_name": "n", "service": {"name": "api", "port": 80, "check": {"interval": "5s", %s}}}' "$1" >checked.json
	shift
	rm -rf checked
	meshctl import consul --files checked.json --default-policy deny --out checked >/dev/null
	meshctl import consul --files checked.json --default-policy deny --verify checked "$@"
}

# api METHOD PATH [BODY] calls the HTTP API. It needs curl, so only slow scenarios may use it.
api() { curl -sS --fail-with-body --unix-socket "${MESH_ADDR#unix://}" -X "$1" "http://server$2" ${3:+--json "$3"}; }

# rejects PATTERN [FLAG...] prints "reported" if meshctl check matches the pattern without showing the secret "hunter2".
# accepts [FLAG...] prints "cleared" if it passes without mentioning a rejection.
rejects() {
	pattern=$1
	shift
	meshctl check "$@" 2>&1 | tee checked
	grep -Eq "$pattern" checked && ! grep -q hunter2 checked && echo reported
}
accepts() { if meshctl check "$@" >checked 2>&1 && ! grep rejected checked; then echo cleared; else cat checked; fi; }
