//go:build integration

package e2e_test

import (
	"strings"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
)

// certFilesSetup follows docs/guide/workload-api.md, with the shipped units.
const certFilesSetup = `set -e
install /mnt/meshd /mnt/meshctl /mnt/mesh-proxy /usr/local/bin
cp /mnt/systemd/*.service /etc/systemd/system
systemd-sysusers /mnt/systemd/*.sysusers
systemd-tmpfiles --create /mnt/systemd/meshd.tmpfiles
echo '127.0.0.1 localhost db.service.mesh web.default.service.mesh' >/etc/hosts
echo 'trust_domain = "mesh.example.com"' >/etc/meshd/server.hcl
echo 'workload_api {}' >/etc/meshd/agent.hcl
cp /usr/bin/curl /opt/tool
cat >/etc/meshd/services.d/all.hcl <<END
service "db" {
  certificate {
    cert   = "/etc/meshd/certs/db/cert.pem"
    key    = "/etc/meshd/certs/db/key.pem"
    ca     = "/etc/meshd/certs/ca.pem"
    owner  = "postgres"
    reload = "systemctl try-reload-or-restart db"
  }
}
service "web" {
  certificate {
    cert   = "/etc/meshd/certs/web.pem"
    key    = "/etc/meshd/certs/web.pem"
    ca     = "/etc/meshd/certs/ca.pem"
    owner  = "root:www-data"
    reload = "systemctl try-reload-or-restart nginx"
  }
}
service "checked" {
  check "ready" {
    command  = ["$PG/pg_isready", "--host", "/tmp"]
    user     = "postgres"
    interval = "2s"
  }
  check "hung" {
    command  = ["/bin/sh", "-c", "id -un; sleep 600"]
    user     = "daemon"
    interval = "2s"
    timeout  = "1s"
  }
}
service "by-user" {
  workload { user = "daemon" }
}
service "by-unit" {
  workload { unit = "job.service" }
}
service "by-path" {
  workload { path = "/opt/tool" }
}
END
cat >/etc/nginx/nginx.conf <<END
pid /run/nginx.pid;
events {}
http { server {
  listen 127.0.0.1:443 ssl;
  ssl_certificate /etc/meshd/certs/web.pem;
  ssl_certificate_key /etc/meshd/certs/web.pem;
  return 200;
} }
END
runuser -u postgres -- $PG/initdb --no-sync --locale=C -D /tmp/db
printf 'hostssl template1 all all cert map=mesh\nhostssl all all all trust\n' >/tmp/db/pg_hba.conf
echo 'mesh web.default.service.mesh postgres' >/tmp/db/pg_ident.conf
cat >/tmp/db/postgresql.conf <<END
ssl = on
ssl_cert_file = '/etc/meshd/certs/db/cert.pem'
ssl_key_file = '/etc/meshd/certs/db/key.pem'
ssl_ca_file = '/etc/meshd/certs/ca.pem'
END
cat >/etc/systemd/system/db.service <<END
[Service]
Type=notify
User=postgres
ExecStart=$PG/postgres -D /tmp/db -k /tmp
ExecReload=/bin/kill -HUP \$MAINPID
END
systemctl daemon-reload
systemctl start meshd-server meshd-agent mesh-proxy`

const certFilesQuery = `psql -XAt 'host=db.service.mesh user=postgres sslmode=verify-full sslrootcert=/etc/meshd/certs/ca.pem' -c 'select 1'`

// TestCertificateFiles: PostgreSQL and nginx have mesh identities, which their clients verify by
// name, while the root is rotated and every leaf renewed. The agent runs in its unit's sandbox.
func TestCertificateFiles(t *testing.T) {
	t.Parallel()
	vm := machines.Boot(machines.NewNetwork(t, bin).Host(t, "vm"))
	vm.Share(t, bin+"/meshd", bin+"/meshctl", bin+"/mesh-proxy", "../../cmd/meshd/systemd", "../../cmd/mesh-proxy/systemd")
	await := func(script string) {
		t.Helper()
		check.Within(t, check.Timeout, script, func() string {
			if out, err := vm.Try(script); err != nil {
				return out + " " + err.Error()
			}
			return ""
		})
	}
	vm.Must("PG=" + postgresBin(t) + "\n" + certFilesSetup)
	await("meshctl token join --node vm --services '*' >token && mv token /etc/meshd/join.token")
	await("test -e /etc/meshd/certs/db/key.pem -a -e /etc/meshd/certs/web.pem")
	vm.Must("systemctl start db nginx")
	// The sandbox lets command checks switch users, and lets the agent kill them.
	const status = "curl -sS --unix-socket /run/meshd/agent.sock http://agent/v1/agent/status | tee /dev/stderr | grep -qF "
	await(status + `'exit status 0\n/tmp:5432 - accepting connections'`)
	await(status + `'timed out after 1s\ndaemon'`)
	vm.Must(`sed -i '/^service "checked"/,/^}/d' /etc/meshd/services.d/all.hcl`)
	if got := vm.Must("stat -Lc '%U %a' /etc/meshd/certs/db/key.pem; stat -Lc '%G %a' /etc/meshd/certs/web.pem"); got != "postgres 600\nwww-data 640" {
		t.Errorf("the keys: %s", got)
	}
	if out, _ := vm.Try(strings.Replace(certFilesQuery, "db.service", "web.default.service", 1)); !strings.Contains(out, "does not match host name") {
		t.Errorf("psql under another service's name: %s", out)
	}
	vm.Must("PGDATABASE=template1 PGSSLCERT=/etc/meshd/certs/web.pem PGSSLKEY=/etc/meshd/certs/web.pem " + certFilesQuery) // logs in as web

	const serial = "openssl s_client -starttls postgres -connect 127.0.0.1:5432 </dev/null 2>/dev/null | openssl x509 -noout -serial"
	before := vm.Must(serial)
	vm.Write("until test -e /tmp/stop; do "+certFilesQuery+"; curl -sS -w '%{http_code}\\n' --cacert /etc/meshd/certs/ca.pem https://web.default.service.mesh; done >/tmp/answers 2>&1",
		0o644, "share", "clients.sh")
	vm.Must("cp /etc/meshd/certs/ca.pem old.pem; systemd-run --unit clients sh /mnt/clients.sh")
	await("grep -q 200 /tmp/answers")
	vm.Must("meshctl ca rotate")
	await("! cmp old.pem /etc/meshd/certs/ca.pem && test $(grep -c BEGIN /etc/meshd/certs/ca.pem) = 1")
	await("test $(wc -l </tmp/answers) -gt $((" + vm.Must("wc -l </tmp/answers") + " + 10))")
	await("touch /tmp/stop; ! systemctl is-active clients")
	answers, after := map[string]int{}, vm.Must(serial)
	for line := range strings.SplitSeq(vm.Must("cat /tmp/answers"), "\n") {
		answers[line]++
	}
	t.Logf("PostgreSQL went from %s to %s; %d psql connections with verify-full, %d to nginx, %d kinds of errors", before, after, answers["1"], answers["200"], len(answers)-2)
	if len(answers) != 2 || answers["1"] == 0 || answers["200"] == 0 || before == after {
		t.Errorf("answers: %v", answers)
	}

	vm.Must(`printf 'service "elsewhere" {\n certificate { ca = "/srv/ca.pem" }\n}\n' >/etc/meshd/services.d/elsewhere.hcl`)
	certFilesCallers(t, vm)
	await("meshctl check --local | grep ReadWritePaths")
}

// certFilesCallers asks the Workload API of the same machine who some processes are.
func certFilesCallers(t *testing.T, vm *machines.Debian) {
	t.Helper()
	const ask = " -sSi --http2-prior-knowledge --unix-socket /run/meshd-workload/api.sock -H content-type:application/grpc -H workload.spiffe.io:true" +
		" --data-binary @/tmp/request http://localhost/SpiffeWorkloadAPI/FetchJWTSVID | grep -aoE 'svc/[a-z-]+|no identity issued'"
	vm.Must(`printf '\0\0\0\0\3\n\1a' >/tmp/request`) // gRPC's frame around audience "a"
	for _, row := range [][2]string{
		{"--uid daemon curl", "svc/by-user"},
		{"--uid nobody --unit job curl", "svc/by-unit"},
		{"--uid nobody -p ProtectSystem=strict /opt/tool", "svc/by-path"},
		{"--uid nobody -p BindPaths=/usr/bin/curl:/opt/tool /opt/tool", "no identity issued"},
		{"curl", "no identity issued"},
	} {
		if got, _ := vm.Try("systemd-run --quiet --wait --pipe " + row[0] + ask); got != row[1] {
			t.Errorf("systemd-run %s: %q, want %q", row[0], got, row[1])
		}
	}
}
