//go:build integration

package nomad_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/nomadrig"
	"github.com/meshd/meshd/tests/testutil/programs"
)

// traefikPolicy and the template in traefikWithTokenJob are from the Nomad guide.
const traefikPolicy = `policy "traefik" {
  rules = [
    { kinds = ["service", "instance"], namespace = "default", name = "traefik", verbs = ["write"] },
    { kinds = ["service", "instance"], namespace = "default", name = "*", verbs = ["read"] },
    { kinds = ["node"], name = "*", verbs = ["read"] },
  ]
}`

// traefikWithTokenJob is Connect-native, so Nomad's process relays its requests to the Consul API.
const traefikWithTokenJob = `job "traefik" {
  group "edge" {
    network {
      mode = "bridge"
      port "http" { static = 8001 }
    }
    service {
      name = "traefik"
      port = "http"
      connect { native = true }
    }
    task "traefik" {
      driver = "docker"
      config {
        image = "traefik:1"
        args = [
          "/traefik", "--global.checknewversion=false", "--entrypoints.web.address=:8001", "--providers.consulcatalog.connectaware=true",
          "--providers.consulcatalog.exposedbydefault=false", "--providers.consulcatalog.watch=true",
        ]
      }
      template {
        destination = "secrets/consul.env"
        env         = true
        data        = "CONSUL_HTTP_TOKEN={{ with nomadVar \"nomad/jobs/traefik\" }}{{ .token }}{{ end }}"
      }
    }
  }
}`

// shopCallerJob takes its name. It has a Connect service that logs its calls to shop, a plain service, and a template.
const shopCallerJob = `job %[1]q {
  group "caller" {
    network {
      mode = "bridge"
      port "http" {}
    }
    service {
      name = %[1]q
      connect {
        sidecar_service {
          proxy {
            upstreams {
              destination_name = "shop"
              local_bind_port  = 9191
            }
          }
        }
        sidecar_task { shutdown_delay = "0s" }
      }
    }
    service {
      name = "%[1]s-plain"
      port = "http"
    }
    task %[1]q {
      driver = "docker"
      config {
        image = "app:1"
        args  = ["sh", "-c", "trap exit TERM; while sleep 0.2; do echo $(wget -qO- http://127.0.0.1:9191/ 2>&1) >>/local/calls; done"]
      }
      template {
        data        = "{{ range service \"shop\" \"any\" }}found {{ .Name }}{{ end }}"
        destination = "local/services"
        change_mode = "noop"
      }
    }
  }
}`

// tokenlessJob asks for a registration in a task and in a health check, and for a key in a task and in a template.
// It takes the port that the check calls.
const tokenlessJob = `job "tokenless" {
  group "task" {
    service {
      name     = "checked"
      provider = "nomad"
      address  = "127.0.0.1"
      port     = "api"
      check {
        type     = "http"
        method   = "PUT"
        path     = "/v1/agent/service/register"
        body     = "{\"Name\": \"forged\"}"
        interval = "1s"
        timeout  = "5s"
      }
    }
    network {
      port "api" { static = %s }
    }
    task "curl" {
      driver = "raw_exec"
      config {
        command = "sh"
        args = ["-c", <<-EOT
          env >local/env
          curl -sL -X PUT -d '{"Name": "forged", "Port": 9}' 127.0.0.1:8500/v1/agent/service/register >local/register
          curl -sL 127.0.0.1:8500/v1/agent/connect/ca/leaf/traefik >local/key
          exec sleep 3600
        EOT
        ]
      }
    }
  }
  group "template" {
    task "template" {
      driver = "raw_exec"
      config { command = "true" }
      template {
        data        = "{{ with caLeaf \"traefik\" }}{{ .PrivateKeyPEM }}{{ end }}"
        destination = "local/key"
      }
    }
  }
}`

const allocations = "nomad-data/alloc/*"

// tokenSite is a Nomad client on which web and Traefik call shop.
type tokenSite struct {
	*nomadrig.Cluster
	client *nomadrig.Host
}

func newTokenSite(t *testing.T, release programs.Release) tokenSite {
	t.Helper()

	c := nomadrig.New(t, "")
	c.Release, c.ConsulAPI = release, `connect_clients = ["traefik"]`
	s := tokenSite{c, c.Client("one", "", "plugin \"raw_exec\" {\n  config { enabled = true }\n}")}
	importTraefik(s.client)

	c.Must("meshctl apply -f %s", c.Write(traefikPolicy, 0o600, "traefik.hcl"))
	c.Must("meshctl token create --policy traefik | nomad var put nomad/jobs/traefik token=-")
	c.Must("meshctl intention allow '*' shop")

	c.Submit(behindTraefikJob)
	c.Submit(traefikWithTokenJob)
	c.WaitFor("shop 200", s.callTraefik())
	s.runCaller("web")

	return s
}

func (s tokenSite) callTraefik() string {
	return fmt.Sprintf(`curl -s -m 60 -w ' %%{http_code}\n' -H 'Host: shop' %s:8001`, s.client.Address)
}

// runCaller starts a shopCallerJob, and waits until all of its parts work.
func (s tokenSite) runCaller(name string) {
	s.T.Helper()

	s.Submit(fmt.Sprintf(shopCallerJob, name))
	s.client.WaitFor("shop", fmt.Sprintf("grep -x shop %s/%s/local/calls", allocations, name))
	s.client.WaitFor("found shop", fmt.Sprintf("cat %s/%s/local/services", allocations, name))
	s.client.WaitFor(name+"-plain", "curl -s 127.0.0.1:8500/v1/catalog/services")
}

// stopCaller stops a shopCallerJob, and waits until Nomad has deregistered its plain service.
func (s tokenSite) stopCaller(name string) {
	s.T.Helper()

	s.Must("nomad job stop -detach %s", name)
	s.client.WaitFor("[0]", fmt.Sprintf("echo [$(curl -s 127.0.0.1:8500/v1/agent/services | grep -c %s-plain)]", name))
}

// registerThroughNomad returns a command that registers a service through the socket that Nomad gives to Connect-native tasks.
func registerThroughNomad(writeOut string) string {
	return fmt.Sprintf(`cd $(dirname %s/alloc/tmp/consul_http.sock) && curl -s --unix-socket consul_http.sock -o /dev/null -w '%s' `+
		`-X PUT -d '{"Name": "forged"}' localhost/v1/agent/service/register`, allocations, writeOut)
}

// checkTokenlessJob checks that a job without a token gets no registration, no key, and no copy of Nomad's token.
func (s tokenSite) checkTokenlessJob(checkedPort string) {
	s.T.Helper()

	s.Submit(fmt.Sprintf(tokenlessJob, checkedPort))
	s.client.WaitFor("can only read the catalog", "cat "+allocations+"/curl/local/register")
	s.client.WaitFor("never gets a private key", "cat "+allocations+"/curl/local/key")
	s.client.WaitFor("never gets a private key", "grep -i leaf nomad.log")
	s.WaitFor("can only read the catalog", `nomad alloc checks $(nomad job allocs -t '{{range .}}{{if eq .TaskGroup "task"}}{{.ID}}{{end}}{{end}}' tokenless)`)

	if services := s.client.Must("curl -s 127.0.0.1:8500/v1/agent/services"); strings.Contains(services, "forged") {
		s.T.Errorf("a request without a token registered a service: %s", services)
	}

	// Files and containers can disappear during the search.
	const findToken = `grep -rslFf consul.token -D skip nomad-data/alloc/
		docker inspect $(docker ps -aq) 2>/dev/null | grep -oFf consul.token | sed 's/.*/a container/'`
	if found := s.client.Output(findToken); found != "" {
		s.T.Errorf("Nomad's token is in:\n%s", found)
	}

	s.Must("nomad job stop -purge -detach tokenless")
}

func TestTokensOnNewClient(t *testing.T) {
	s := newTokenSite(t, programs.Release{})

	s.checkTokenlessJob("8500")
	s.client.WaitFor("[403]", registerThroughNomad("[%{http_code}]"))
	s.stopCaller("web")
}

// TestTokensOnUpgradedClient restarts only the agent, as a package upgrade does, so Nomad keeps running without a token.
func TestTokensOnUpgradedClient(t *testing.T) {
	s := newTokenSite(t, programs.Latest())
	s.client.Must("curl -fs 127.0.0.1:8500/v1/agent/connect/ca/leaf/traefik | grep -q 'PRIVATE KEY'") // the control

	const calls = allocations + "/web/local/calls"
	s.client.Must(": >$(echo %s)", calls)
	load := s.Start("load", "sh", "-c", fmt.Sprintf("until [ -e stop ]; do %s; sleep 0.2; done >calls", s.callTraefik()))

	s.client.Agent.Stop()
	s.client.Agent.UsePrograms(nomadrig.Bin)
	s.client.StartAgent()

	s.runCaller("before-restart")
	s.stopCaller("before-restart")

	// A relayed request comes from Nomad's process too, but the task can't follow the redirect as Nomad.
	location := s.client.Must("%s", registerThroughNomad("%{redirect_url}"))
	s.client.WaitFor("can only read the catalog", `curl -s -X PUT -d '{"Name": "forged"}' `+location)

	port, _, _ := strings.Cut(strings.TrimPrefix(location, "http://127.0.0.1:"), "/")
	s.checkTokenlessJob(port)

	t.Log("Nomad gets its token")
	s.client.Nomad.Stop(t, check.Timeout)
	s.client.ConsulTokenFile = s.client.Path("consul.token")
	s.client.StartNomad()
	s.client.WaitFor("[403]", registerThroughNomad("[%{http_code}]"))
	s.runCaller("after-restart")

	s.Must("touch stop")
	<-load.Done()

	if got := s.Must("sort -u calls"); got != "shop 200" {
		t.Errorf("Traefik's calls:\n%s", s.Must("sort calls | uniq -c"))
	}
	if got := s.client.Must("sort -u %s", calls); got != "shop" {
		t.Errorf("web's calls:\n%s", s.client.Must("sort %s | uniq -c", calls))
	}
}
