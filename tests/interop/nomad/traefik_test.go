//go:build integration

package nomad_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/nomadrig"
)

// behindTraefikJob is a Connect service that listens only on its own loopback interface.
const behindTraefikJob = `job "shop" {
  group "shop" {
    network { mode = "bridge" }
    service {
      name = "shop"
      port = "8080"
      tags = ["traefik.enable=true", "traefik.consulcatalog.connect=true"]
      connect {
        sidecar_service {}
      }
    }
    task "app" {
      driver = "docker"
      config {
        image = "app:1"
        args  = ["app", "serve", "-name", "shop"]
      }
    }
  }
}`

// traefikJob takes its name, its port, the contents of its connect block, and the Consul API's address.
const traefikJob = `job %[1]q {
  group "edge" {
    network {
      mode = "bridge"
      port "http" { static = %[2]d }
    }
    service {
      name = %[1]q
      port = "http"
      connect {
        %[3]s
      }
    }
    task "traefik" {
      driver = "docker"
      consul {}
      config {
        image = "traefik:1"
        args = [
          "/traefik", "--global.checknewversion=false", "--entrypoints.web.address=:%[2]d",
          "--providers.consulcatalog.connectaware=true", "--providers.consulcatalog.servicename=%[1]s",
          "--providers.consulcatalog.exposedbydefault=false", "--providers.consulcatalog.watch=true",
          "--providers.consulcatalog.endpoint.address=%[4]s",
        ]
      }
    }
  }
}`

// importTraefik creates the image traefik:1.
func importTraefik(client *nomadrig.Host) {
	client.T.Helper()

	// Some builds are position-independent, and need the dynamic loader.
	client.Must(`cp %s traefik && tar -ch traefik /lib*/ld-linux* | docker import - traefik:1`, check.Must(nomadrig.Program("traefik")))
}

// startTraefikJobs runs two Traefiks in bridge mode. One is Connect-native and uses Nomad's socket to the Consul API. The other has
// a sidecar and uses the host's address.
func startTraefikJobs(t *testing.T) (*nomadrig.Cluster, *nomadrig.Host) {
	t.Helper()

	c := nomadrig.New(t, nomadrig.WorkloadIdentities)
	c.Must("meshctl apply -f %s", c.Write(nomadrig.LoginRule, 0o600, "login.hcl"))

	client := c.Client("one", "", "")

	importTraefik(client)

	const settings = `address = "0.0.0.0:8500"\nplain_text = true\nconnect_clients = ["native", "proxied"]`

	client.Agent.Stop()
	client.Must(`sed -i 's|^consul_api { \(.*\) }|consul_api {\n\1\n%s\n}|' agent.hcl`, settings)
	client.StartAgent()

	c.Submit(behindTraefikJob)
	c.Submit(fmt.Sprintf(traefikJob, "native", 8001, "native = true", ""))
	c.Submit(fmt.Sprintf(traefikJob, "proxied", 8002, "sidecar_service {}", client.Address+":8500"))

	return c, client
}

// TestFullTraefik takes Traefik through a deny, a revocation and a root rotation.
func TestFullTraefik(t *testing.T) {
	c, client := startTraefikJobs(t)
	call := func(port int) string {
		return fmt.Sprintf(`curl -s -m 60 -w ' %%{http_code}\n' -H 'Host: shop' %s:%d`, client.Address, port)
	}

	for name, port := range map[string]int{"native": 8001, "proxied": 8002} {
		c.WaitFor("403 Forbidden", call(port))
		c.Must("meshctl intention allow %s shop --replace", name)
		c.WaitFor("shop 200", call(port))
		c.Must("meshctl intention deny %s shop --replace", name)
		c.WaitFor("403 Forbidden", call(port))
		c.Must("meshctl intention allow %s shop --replace", name)
		c.WaitFor("shop 200", call(port))
	}

	leafURL := fmt.Sprintf("-H 'X-Consul-Token: %s' 127.0.0.1:8500/v1/agent/connect/ca/leaf/", c.Must("meshctl token create --policy nomad-clients"))
	client.WaitFor("only its own workload token", "curl -s "+leafURL+"shop")

	t.Log("revocation")
	client.Must(`curl -s %sproxied >leaf.json; jq -r '.CertPEM, .PrivateKeyPEM' leaf.json >old.pem`, leafURL)

	withOldKey := "curl -sk --cert old.pem --resolve default-dc1-shop:7443:" + client.Address + " https://default-dc1-shop:7443 || echo refused"
	client.WaitFor("shop", withOldKey)
	c.Must("meshctl ca revoke leaf %s", client.Must("jq -r .SerialNumber leaf.json | tr -d : | sed 's/^0*//'"))
	client.WaitFor("refused", withOldKey)
	c.WaitFor("shop 200", call(8002))

	t.Log("root rotation")

	const listRoots = `curl -s 127.0.0.1:8500/v1/connect/ca/roots | jq -r '.Roots[].ID'`

	oldRoot := client.Must(listRoots)
	load := c.Start("load", "sh", "-c", fmt.Sprintf("until [ -e stop ]; do %s; %s; sleep 0.2; done >calls", call(8001), call(8002)))

	c.Must("meshctl ca rotate")
	check.Within(t, 3*check.Timeout, "the old root is removed", func() string { // Traefik keeps idle connections for 90 s
		roots := client.Must(`curl -s '127.0.0.1:8500/v1/connect/ca/roots?index=9999999999999&wait=2s' | jq -r '.Roots[].ID'`)
		if strings.Contains(roots, oldRoot) {
			return c.Output("meshctl ca status")
		}

		return ""
	})

	// Keep calling while Traefik drops the old root.
	c.WaitFor("enough", fmt.Sprintf("[ $(wc -l <calls) -gt $((%s + 40)) ] && echo enough", c.Must("wc -l <calls")))
	c.Must("touch stop")
	<-load.Done()

	t.Log(c.Must("sort calls | uniq -c"))

	if c.Must("sort -u calls") != "shop 200" {
		t.Error("calls failed during the rotation")
	}
}
