//go:build integration

package corpus_test

import (
	"cmp"
	"encoding/json"
	"fmt"
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/nomadrig"
)

const (
	// sharedDir has the same path in the test and in every task.
	sharedDir = "/run/corpus"
	// nameServer is the address at which tasks reach their own client.
	nameServer = "10.78.0.53"
	// probeName is the job that calls the others' services.
	probeName = "corpus-probe"

	// Nomad's log collectors would take most of the time and memory.
	clientSettings = `client {
  host_volume "corpus" { path = "` + sharedDir + `" }
}
plugin "docker" {
  config {
    infra_image            = "pause:1"
    disable_log_collection = true
    gc { image = false }
  }
}
telemetry { collection_interval = "10m" }`
)

// A site is a cluster with two clients, set up for a collection of jobs.
type site struct {
	*nomadrig.Cluster
	clients []*nomadrig.Host
	// jobs are the jobs under test, and support are the runner's own.
	jobs, support []*job
	// placed counts the groups that have been assigned to a client.
	placed int
}

func datacenter() string { return cmp.Or(os.Getenv("CORPUS_DATACENTER"), "dc1") }

func toJSON(value any) string { return string(check.Must(json.Marshal(value))) }

func newSite(t *testing.T, jobs []*job) *site {
	t.Helper()

	s := &site{Cluster: nomadrig.New(t, ""), jobs: jobs}
	s.plan()

	// Nomad's server writes the configuration entries of gateways to this agent.
	token := s.Write(s.Must("meshctl token create --policy nomad-clients"), 0o600, "consul.token")
	s.Join(s.Host, fmt.Sprintf("consul_api {\ndefault_token_file = %q\ndatacenter = %q\n}", token, datacenter()))

	s.shareFiles()
	s.importEntries()

	s.ConsulAPI = s.consulAPISettings()
	for _, name := range []string{"one", "two"} {
		client := s.Client(name, s.dnsSettings(), clientSettings)
		client.Must("ip address add %s/32 dev lo", nameServer)
		s.clients = append(s.clients, client)
	}

	return s
}

// plan lists each job's calls, and adds the supporting jobs that those need.
func (s *site) plan() {
	var upstreams strings.Builder
	for i, name := range callable(s.jobs) {
		fmt.Fprintf(&upstreams, "upstreams {\ndestination_name = %q\nlocal_bind_port = %d\n}\n", name, firstProbePort+i)
	}
	s.addSupport(probeName, upstreams.String(), "")

	if len(findTraefiks(s.jobs)) == 0 && len(traefik{}.routes(s.jobs)) > 0 {
		s.addSupport("corpus-traefik", "", `image = "traefik"
			args = [for flag in ["connectAware=true", "exposedByDefault=false", "watch=true", "serviceName=corpus-traefik", "endpoint.address=host"] :
				"--providers.consulcatalog.${flag}"]`)
	}

	proxies := findTraefiks(s.allJobs())
	for _, j := range s.jobs {
		j.calls = planCalls(j, s.jobs)
		for _, proxy := range proxies {
			j.calls = append(j.calls, routeCalls(j, proxy, s.jobs)...)
		}

		for _, c := range j.calls {
			if c.destination != "" && c.destination != "*" && !provides(s.allJobs(), c.destination) {
				s.T.Logf("no job provides %s, so a stand-in does", c.destination)
				s.addSupport(c.destination, "", "")
			}
		}
	}
}

func (s *site) allJobs() []*job { return slices.Concat(s.support, s.jobs) }

func (s *site) addSupport(name, proxy, config string) {
	path := s.Write(fmt.Sprintf(`job "corpus-%s" {
  group "main" {
    network { mode = "bridge" }
    service {
      name = %q
      port = "8080"
      connect {
        sidecar_service {
          proxy {
            %s
          }
        }
      }
    }
    task "main" {
      driver = "docker"
      config {
        %s
      }
    }
  }
}`, strings.TrimPrefix(name, "corpus-"), name, proxy, config), 0o600, "support.nomad.hcl")

	added := readJob(s.T, path)
	if added.rejection != "" {
		s.T.Fatalf("the supporting job for %s is invalid: %s", name, added.rejection)
	}
	s.support = append(s.support, added)
}

// shareFiles gives the tasks their programs and their name server. The test process has its own mounts.
func (s *site) shareFiles() {
	const resolver = "/etc/resolv.conf"

	check.NoError(s.T, syscall.Mount(s.Write("nameserver "+nameServer+"\n", 0o644, "resolv.conf"), resolver, "", syscall.MS_BIND, ""))
	s.T.Cleanup(func() { check.NoError(s.T, syscall.Unmount(resolver, syscall.MNT_DETACH)) })

	program, err := nomadrig.Program("traefik")
	check.NoError(s.T, err)

	// conda-forge's build needs the dynamic loader, which the image lacks.
	// Traefik needs a token of its own to get its key.
	token := s.Must("meshctl token create --policy nomad-clients")

	s.Must(`cd %s && chmod 1777 . && cp %q traefik.program
		loader=$(head -c 8192 traefik.program | grep -aoE '/lib[0-9]*/ld-linux[-.a-z0-9]+' || true)
		[ -z "$loader" ] || cp "$loader" loader
		printf '#!/bin/sh\nCONSUL_HTTP_TOKEN=%[3]s exec %%s "$0.program" "$@" >>"%[1]s/$NOMAD_ALLOC_ID.log" 2>&1\n' "${loader:+$PWD/loader}" >traefik
		chmod +x traefik`, sharedDir, program, token)
	check.NoError(s.T, os.WriteFile(middlewaresFile, []byte(toJSON(middlewares(s.jobs))), 0o644))
}

// importEntries imports the configuration entries that the jobs would need in Consul: an intention for each call, and the protocols of
// the services behind HTTP listeners.
func (s *site) importEntries() {
	sources := map[string][]object{"*": {{"Name": probeName, "Action": "allow"}}}
	for _, j := range s.jobs {
		for _, c := range j.calls {
			listed := slices.ContainsFunc(sources[c.destination], func(source object) bool { return source["Name"] == c.source })
			if c.source != "" && !listed {
				sources[c.destination] = append(sources[c.destination], object{"Name": c.source, "Action": "allow"})
			}
		}
	}

	write := func(entry object) {
		s.Write(toJSON(entry), 0o600, "entries", fmt.Sprintf("%s-%x.json", entry["Kind"], entry["Name"]))
	}
	for destination, allowed := range sources {
		write(object{"Kind": "service-intentions", "Name": destination, "Sources": allowed})
	}
	for _, gateway := range servicesOf(s.jobs) {
		for _, listener := range gateway.ingressListeners() {
			for _, target := range listener.Services {
				if cmp.Or(listener.Protocol, "tcp") != "tcp" {
					write(object{"Kind": "service-defaults", "Name": ingressDestination(target), "Protocol": listener.Protocol})
				}
			}
		}
	}

	s.Must("meshctl import consul --files entries --default-policy deny --out imported && meshctl apply -f imported/mesh")
}

func (s *site) consulAPISettings() string {
	settings := fmt.Sprintf("address = \"0.0.0.0:8500\"\nplain_text = true\ndatacenter = %q\n", datacenter())

	clients, byDefault := []string{}, false
	for _, proxy := range findTraefiks(s.allJobs()) {
		clients = append(clients, proxy.identity())
		byDefault = byDefault || proxy.setting("connectByDefault") == "true"
	}

	return settings + fmt.Sprintf("connect_clients = %s\nconnect_by_default = %t\n", toJSON(clients), byDefault)
}

func (s *site) dnsSettings() string {
	domains := []string{"consul"}
	for _, one := range servicesOf(s.jobs) {
		for _, name := range dnsNames(s.jobs, one.group.Tasks...) {
			if !strings.HasSuffix(name.domain, ".consul") && !slices.Contains(domains, name.domain) {
				domains = append(domains, name.domain)
			}
		}
	}

	return fmt.Sprintf(`dns {
  addresses = ["127.0.0.1:8600", "%s:53"]
  forward   = "off"
  consul { domains = %s }
}`, nameServer, toJSON(domains))
}
