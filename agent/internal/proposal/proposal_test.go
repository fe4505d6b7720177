package proposal_test

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/agent/internal/proposal"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/observation"
)

// parseReport reads lines such as "web.service listens 0.0.0.0:80". A container is written as /NAME.
func parseReport(lines []string) observation.Report {
	var report observation.Report
	for _, line := range lines {
		words := strings.Fields(line)
		owner := observation.Owner{Unit: words[0]}
		if name, ok := strings.CutPrefix(words[0], "/"); ok {
			owner = observation.Owner{Unit: "docker.service", Container: name}
		}

		for _, word := range words[2:] {
			address := netip.MustParseAddrPort(word)
			switch words[1] {
			case "calls":
				report.Outbound = append(report.Outbound, observation.Outbound{Owner: owner, Destination: address})
			case "receives":
				report.Inbound = append(report.Inbound, observation.Inbound{Destination: address})
			default:
				report.Listeners = append(report.Listeners, observation.Listener{Owner: owner, Address: address, UDP: words[1] == "udp"})
			}
		}
	}
	return report
}

func describe(proposals []observation.Proposal) string {
	var all []string
	for _, p := range proposals {
		all = append(all, fmt.Sprintf("%s %s%v", p.Name, p.Definition().Address, p.Ports))
	}
	return strings.Join(all, ", ")
}

func TestPropose(t *testing.T) {
	t.Parallel()

	for want, lines := range map[string][]string{
		"backup [], mariadb [3306], memcached [11211], nginx [80 443], php-fpm []": {
			"nginx.service listens 0.0.0.0:443 0.0.0.0:80 [::]:80 127.0.0.1:8081",
			"php8.2-fpm.service listens 127.0.0.1:9000",
			"php8.2-fpm.service calls 10.0.0.2:3306",
			"mariadb.service listens [::]:3306",
			"/memcached listens 0.0.0.0:11211",
			"backup.service calls 10.0.0.2:3306",
		},
		"": {
			"local.service calls 127.0.0.1:80 169.254.169.254:80 10.0.0.2:22",
			"git.service listens 0.0.0.0:22",
			"statsd.service udp 0.0.0.0:8125",
			"defined.service listens 0.0.0.0:7000 0.0.0.0:7001",
		},
		"db [5432], pooler []": {
			"db.service listens 0.0.0.0:5432 127.0.0.1:8008",
			"pooler.service listens 127.0.0.1:6432",
			"pooler.service calls 127.0.0.1:5432",
			"private.service calls 127.0.0.1:8008 127.0.0.1:6432",
		},
		"vhosts 10.0.0.1[80]":   {"vhosts.service listens 127.0.0.1:80 10.0.0.1:80"},
		"postgresql [5432]":     {"postgresql@15-main.service listens 127.0.0.1:5432 10.0.0.1:5432"},
		"mixed 10.0.0.1[80 81]": {"mixed.service listens 0.0.0.0:80 10.0.0.1:81"},
		"two-nics 10.0.1.1[80]": {"two_NICs.service listens 10.0.0.1:80 10.0.1.1:80", "host receives 10.0.1.1:80"},
		"six ::1[80]":           {"six.service listens [::]:80", "host receives [fd00::1]:80"},
		"jvm [8080 50051]":      {"jvm.service listens [::]:8080 [::]:41234 [::]:50051", "host receives 10.0.0.1:50051"},
		"api-unit []":           {"api.service calls 10.0.0.2:80"},
		"php7-4-fpm [], php8-2-fpm []": {
			"php7.4-fpm.service calls 10.0.0.2:80",
			"php8.2-fpm.service calls 10.0.0.2:80",
		},
		"redis-container [6380], redis-unit [6379]": {"redis.service listens [::]:6379", "/redis listens [::]:6380"},
	} {
		host := proposal.Host{
			Services:      []source.Service{{Definition: catalog.Definition{Name: "api", Port: 7000}}},
			ExcludedPorts: map[uint16]string{22: "sshd"},
		}

		proposals := proposal.Propose(parseReport(lines), host)
		if diff := cmp.Diff(want, describe(proposals)); diff != "" {
			t.Errorf("proposals for %q (-want +got):\n%s", lines, diff)
		}

		// Neither the order of the observations nor accepting a proposal changes the others.
		slices.Reverse(lines)
		for i, accepted := range proposals {
			host.Services = append(host.Services, source.Service{Definition: accepted.Definition()})
			rest := proposal.Propose(parseReport(lines), host)
			if diff := cmp.Diff(describe(proposals[i+1:]), describe(rest)); diff != "" {
				t.Errorf("after accepting %s (-want +got):\n%s", accepted.Name, diff)
			}
		}
	}
}

func TestSystemUnitsAreNotProposed(t *testing.T) {
	t.Parallel()

	for unit := range strings.FieldsSeq(`cron.service ssh.service sshd@3.service session-4.scope init.scope user@1000.service
		serial-getty@ttyS0.service docker.service snap.docker.dockerd.service meshd-server.service mesh-proxy.service
		systemd-resolved.service apt-daily.service run-u17.service echo@4-10.0.0.1:7-10.0.0.2:4000.service ../x.service /${x}`) {
		report := parseReport([]string{unit + " listens 0.0.0.0:80", unit + " calls 10.0.0.2:80"})
		got := proposal.Propose(report, proposal.Host{})
		if len(got) > 0 {
			t.Errorf("%s is proposed as %s", unit, describe(got))
		}
	}
}

func FuzzPropose(f *testing.F) {
	f.Add("a_b.service", "a.b.service", "a-b")
	f.Add(`my\x2dapp@1.service`, "_.service", strings.Repeat("long", 40))
	f.Add("a\n.service", `a".service`, "{{x}}")

	f.Fuzz(func(t *testing.T, first, second, container string) {
		var report observation.Report
		for _, owner := range []observation.Owner{{Unit: first}, {Unit: second}, {Container: container}} {
			report.Outbound = append(report.Outbound, observation.Outbound{Owner: owner, Destination: netip.MustParseAddrPort("10.0.0.2:80")})
		}

		names := map[string]bool{}
		for _, p := range proposal.Propose(report, proposal.Host{}) {
			if names[p.Name] || catalog.CheckLabel(p.Name) != nil || strings.ContainsAny(p.Unit+p.Container, "\"/{\n\x1b") {
				t.Errorf("invalid or duplicate proposal %+v", p)
			}
			names[p.Name] = true
		}
	})
}
