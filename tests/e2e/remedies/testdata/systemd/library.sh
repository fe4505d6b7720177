# shellcheck shell=sh
# Functions for the scenarios in this directory. They run as root on a disposable machine, which has the test's files in /mnt.

# provision installs the programs and SSH. Commands run as root, so a stand-in for sudo is enough.
provision() (
	set -e
	ln -sf /mnt/meshd /mnt/meshctl /mnt/mesh-proxy /usr/local/bin/
	printf '#!/bin/sh\nexec "$@"\n' >/usr/local/bin/sudo
	chmod +x /usr/local/bin/sudo
	cp /mnt/hosts /etc/hosts
	: >/etc/resolv.conf
	mount -t tmpfs -o mode=0700 tmpfs /root
	mount -t tmpfs -o mode=0755 tmpfs /etc/ssh
	install -D -m 600 -t /root/.ssh /mnt/id_ed25519
	cp /mnt/id_ed25519.pub /root/.ssh/authorized_keys
	echo "* $(cat /mnt/id_ed25519.pub)" >/root/.ssh/known_hosts
	printf 'HostKey /root/.ssh/id_ed25519\nKexAlgorithms curve25519-sha256\n' >/etc/ssh/sshd_config
	usermod --password '*' root
	systemctl start ssh
)

# package installs the units, users and examples that the packages contain.
package() {
	cp /mnt/*.service /usr/lib/systemd/system/ &&
		cp /mnt/meshd.sysusers /usr/lib/sysusers.d/meshd.conf &&
		cp /mnt/mesh-proxy.sysusers /usr/lib/sysusers.d/mesh-proxy.conf &&
		systemd-sysusers meshd.conf mesh-proxy.conf &&
		mkdir -p /etc/meshd/services.d /var/lib/meshd &&
		cp -r /mnt/examples /etc/meshd/ &&
		systemctl daemon-reload
}

# override UNIT SECTION SETTING does what a user would do with systemctl edit.
override() {
	mkdir -p "/etc/systemd/system/$1.service.d" &&
		printf '[%s]\n%s\n' "$2" "$3" >>"/etc/systemd/system/$1.service.d/override.conf" &&
		systemctl daemon-reload
}

# token SERVER NODE prints a join token.
token() { ssh -n "$1" meshctl token join --services web,api --node "$2"; }

# web FIELDS writes the service file of web. FIELDS is the inside of a YAML flow mapping.
web() { printf '{kind: service, name: web, %s}\n' "$1" >/etc/meshd/web.tmp && mv /etc/meshd/web.tmp /etc/meshd/services.d/web.yaml; }

# listen UNIT PORT opens a port on loopback, as a stand-in for an application.
listen() { systemd-run --unit "$1" --socket-property "ListenStream=127.0.0.1:$2" sleep infinity; }

# block drops the packets that arrive from other machines and match an nftables expression, until unblock.
block() { nft "add table inet test; add chain inet test input { type filter hook input priority 0; }; add rule inet test input iif eth0 $* drop"; }
unblock() { nft 'add table inet test; delete table inet test'; }

# offline COMMAND... cuts the machine off from the network as soon as its agent is connected, and runs a command.
offline() { unblock && meshd join >/dev/null && block ip protocol tcp && "$@"; }

# voters N succeeds if the cluster has N servers, and all of them vote.
voters() { meshctl members -o json | tee /dev/stderr | jq -e --argjson n "$1" 'length == $n and all(.voter)'; }

# start_nomad runs a Nomad client that has no servers, and installs the consul shim.
start_nomad() {
	install -D -t /usr/lib/meshd/nomad /mnt/consul
	mkdir -p /etc/nomad.d
	cat >/etc/nomad.d/nomad.hcl <<-EOF
		data_dir = "/var/lib/nomad"
		disable_update_check = true
		client {
		  enabled = true
		  network_interface = "eth0"
		  options = { "fingerprint.denylist" = "env_aws,env_gce,env_azure,env_digitalocean,consul,vault", "driver.allowlist" = "raw_exec" }
		}
		consul {
		  auto_advertise = false
		  client_auto_join = false
		}
	EOF
	printf '[Service]\nExecStart=/mnt/nomad agent -config /etc/nomad.d\n' >/etc/systemd/system/nomad.service
	systemctl start nomad
}

# greeter starts a server on port 5000 that speaks first.
greeter() {
	systemd-run --unit greeter python3 -c 'import socketserver
class Greeter(socketserver.StreamRequestHandler):
    def handle(self):
        self.wfile.write(b"hello")
        self.rfile.read()
socketserver.ThreadingTCPServer(("", 5000), Greeter).serve_forever()'
}

# pool HOST starts a client of greeter that is ready once it is greeted, and exits when its connection breaks.
pool() {
	systemd-run --unit pool --service-type notify --property NotifyAccess=all \
		bash -c "exec </dev/tcp/$1/5000 && read -n 5 && systemd-notify --ready && exec cat"
}

# slow_boot UNIT PORT replays a boot in which the capture rules are late: they load once the unit listens or waits in its hook.
slow_boot() (
	set -e
	systemctl stop meshd-agent meshd-capture "$1"
	nft flush ruleset

	# These machines share the kernel's boot ID, so change the saved one.
	file=/var/lib/meshd/agent/capture.json
	state=$(sed '1d; s/"boot":"/&earlier-/' $file)
	printf 'meshd-sha256:%s\n%s' "$(printf %s "$state" | sha256sum | cut -d' ' -f1)" "$state" >$file

	override meshd-capture Unit JobRunningTimeoutSec=100ms
	override meshd-capture Service 'ExecStartPre=sh -c "until [ -e /run/load-rules ]; do sleep 0.1; done"'
	systemctl start --no-block meshd-capture "$1"

	timeout 60 sh -c "until ss -Hltn sport = :$2 | grep -q . || ps -C meshctl -o etimes= | grep -q '[2-9]'; do sleep 0.1; done"
	touch /run/load-rules
	timeout 60 sh -c 'until systemctl is-active --quiet meshd-capture; do sleep 0.1; done'

	# The short timeout would also apply to the next stop job.
	rm -r /run/load-rules /etc/systemd/system/meshd-capture.service.d
	systemctl daemon-reload
	systemctl start meshd-agent "$1"
)
