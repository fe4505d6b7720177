//go:build integration && recentconsul

package consul_test

import (
	"crypto/tls"
	"encoding/json"
	"fmt"
	"io"
	"math"
	"net/http"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"
	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/cmd/meshctl/consulimport"
	"github.com/meshd/meshd/internal/platform/consul"
	ct "github.com/meshd/meshd/tests/interop/consultest"
	"github.com/meshd/meshd/tests/testutil/consulcmd"
	"github.com/meshd/meshd/tests/testutil/envoytest"
)

// TestImportDecidesAsConsul gives each sample to a real Consul. Consul decides every connection,
// and a real Envoy that it configures decides every request.
func TestImportDecidesAsConsul(t *testing.T) {
	var samples, connections, requests, reported int
	for _, s := range ct.Samples(t, "../../../cmd/meshctl/consulimport/testdata") {
		if s.Facts["consul"] == "none" {
			continue
		}
		t.Run(s.Name, func(t *testing.T) {
			folder, result, err := s.Import(t)
			ct.Check(t, err)
			j := judge{load(t, s, folder), map[string]string{}, map[string]*http.Client{}}
			compareRunning(t, j.Consul, result)
			compareChains(t, j.Consul, result)
			samples++
			ct.Check(t, result.Decide(consulimport.Specs(result.Resources), func(d consulimport.Decision) {
				source, destination := original(result, d.Source.Name), original(result, d.Destination.Name)
				allowed, withoutJWT := false, d.Consul == consulimport.Allow
				if s.Facts["consul"] == "envoy" && d.Request.Method == "" {
					d.Request = consulimport.Request{Method: http.MethodGet, Path: "/"}
				}
				if d.Request.Method == "" { // this check looks at no JWT
					allowed, _, err = j.Connect().IntentionCheck(&api.IntentionCheck{Source: source, Destination: destination}, nil)
					ct.Check(t, err)
					connections, withoutJWT = connections+1, d.Consul != consulimport.Deny
				} else {
					allowed = j.send(t, source, destination, d.Request)
					requests++
				}
				inReport := slices.Contains(strings.Split(s.Facts["differ"], ", "), d.Source.Name+" "+d.Destination.Name)
				switch same := allowed == (d.Mesh == consulimport.Allow); {
				case allowed != withoutJWT && d.Consul != consulimport.AllowWithJWT, !same && (!inReport || !allowed):
					t.Errorf("Consul allows: %v, but %+v", allowed, d)
				case !same:
					reported++
				}
			}))
		})
	}
	t.Logf("%d samples, %d connections, %d requests; the mesh denies %d more, of pairs in the report", samples, connections, requests, reported)
}

// original returns Consul's name of a service, from the report.
func original(r *consulimport.Result, name string) string {
	for _, n := range r.Notes {
		if was, ok := strings.CutPrefix(n.Where, "service "); ok && strings.HasPrefix(n.Text, "renamed to "+name+":") {
			return was
		}
	}
	return name
}

// load lets Consul's own commands read the files. Those of hosts are only validated: their checks
// must not run.
func load(t *testing.T, s ct.Sample, folder string) *ct.Consul {
	t.Helper()
	flags := []string{"-hcl", fmt.Sprintf(`acl { enabled = true, default_policy = %q }`, s.Facts["default"])}
	var commands [][]string
	var legacy []*api.Intention
	for _, f := range s.Files {
		switch path, base := filepath.Join(folder, f.Name), filepath.Base(f.Name); {
		case strings.HasPrefix(base, "server."):
			flags = []string{"-config-file", path}
		case base == "intentions.json":
			ct.Check(t, json.Unmarshal(f.Data, &legacy))
		case strings.HasPrefix(f.Name, "entries/"):
			commands = append(commands, []string{"config", "write", path})
		case strings.HasPrefix(f.Name, "policies/"):
			commands = append(commands, []string{"acl", "policy", "create", "-name", strings.Split(base, ".")[0], "-rules", "@" + path})
		case !strings.HasPrefix(f.Name, "acl/") && !strings.HasPrefix(base, "payload") && len(f.Data) > 0:
			commands = append(commands, []string{"validate", path, ct.File(t, "base.hcl", fmt.Sprintf(`data_dir = %q, bind_addr = "127.0.0.1"`, t.TempDir()))})
		}
	}
	c := ct.RealConsul(t, consulcmd.Recent, flags...)
	t.Setenv("CONSUL_HTTP_ADDR", c.Address)
	t.Setenv("CONSUL_HTTP_TOKEN", ct.RootToken)
	ct.Eventually(t, "", func() (failures string) { // an entry may need another first
		commands = slices.DeleteFunc(commands, func(args []string) bool {
			out, err := exec.Command(c.Program, args...).CombinedOutput()
			if err != nil {
				failures += fmt.Sprintln(args, string(out))
			}
			return err == nil
		})
		return failures
	})
	for _, i := range legacy {
		i.ID, i.Meta = "", nil
		_, err := c.Connect().IntentionUpsert(i, nil)
		ct.Check(t, err)
	}
	return c
}

// compareRunning demands that the running Consul gives the same as its files.
func compareRunning(t *testing.T, c *ct.Consul, fromFiles *consulimport.Result) {
	t.Helper()
	in, err := consulimport.Fetch(t.Context(), consul.Connection{Address: c.Address, Token: ca.NewSecret([]byte(ct.RootToken))})
	ct.Check(t, err)
	running, err := consulimport.Translate(in)
	ct.Check(t, err)
	central := func(r *consulimport.Result) []manifest.Resource {
		return slices.DeleteFunc(slices.Clone(r.Resources), func(r manifest.Resource) bool {
			return !slices.Contains([]string{"intention", "route", "service_policy"}, r.Kind)
		})
	}
	if diff := cmp.Diff(consulimport.Specs(central(fromFiles)), consulimport.Specs(central(running))); diff != "" {
		t.Errorf("(-files +running):\n%s", diff)
	}
	for _, r := range running.Resources {
		if r.Kind == "policy" && !slices.ContainsFunc(fromFiles.Resources, func(o manifest.Resource) bool { return cmp.Equal(r.Value, o.Value) }) {
			t.Errorf("not from the files: %+v", r)
		}
	}
}

// compareChains demands that each rule ends where the chain that Consul compiles does.
func compareChains(t *testing.T, c *ct.Consul, result *consulimport.Result) {
	t.Helper()
	for _, r := range result.Resources {
		route, ok := r.Value.(traffic.Route)
		if !ok {
			continue
		}
		answer, _, err := c.DiscoveryChain().Get(route.Name, nil, nil)
		ct.Check(t, err)
		chain := answer.Chain
		for i, rule := range route.Rules {
			node, want, got, sum := chain.StartNode, map[string]float64{}, map[string]float64{}, 0.0
			if routes := chain.Nodes[node].Routes; routes != nil {
				node = routes[i].NextNode
			}
			splits := chain.Nodes[node].Splits
			if splits == nil {
				splits = []*api.DiscoverySplit{{Weight: 100, NextNode: node}}
			}
			for _, s := range splits {
				to := chain.Targets[chain.Nodes[s.NextNode].Resolver.Target]
				want[strings.TrimPrefix(to.Service+"/", route.Name+"/")+to.ServiceSubset] += float64(s.Weight)
			}
			if rule.To == nil {
				rule.To = []traffic.Destination{{}}
			}
			for _, to := range rule.To {
				if to.Weight == nil {
					to.Weight = new(1)
				}
				got[strings.TrimPrefix(to.Service+"/", "/")+to.Subset], sum = float64(*to.Weight), sum+float64(*to.Weight)
			}
			for key := range got {
				got[key] = math.Round(got[key]/sum*1e4) / 100
			}
			if diff := cmp.Diff(want, got, cmpopts.EquateApprox(0, 0.011)); diff != "" {
				t.Errorf("route %s, rule %d (-consul +mesh):\n%s", route.Name, i, diff)
			}
		}
	}
}

// A judge sends requests with the certificate of their source to the sidecar of their destination.
type judge struct {
	*ct.Consul
	sidecars map[string]string
	callers  map[string]*http.Client
}

func (j judge) send(t *testing.T, source, destination string, r consulimport.Request) (allowed bool) {
	t.Helper()
	if j.sidecars[destination] == "" {
		s, port, admin := ct.Service(t, destination, destination), ct.Port(), ct.At(ct.Port())
		s.Connect = &api.AgentServiceConnect{SidecarService: &api.AgentServiceRegistration{
			Address: ct.IP(), Port: int(port), Check: s.Check,
			Proxy: &api.AgentServiceConnectProxyConfig{Config: map[string]any{"bind_address": ct.IP()}},
		}}
		ct.Check(t, j.Agent().ServiceRegister(s))
		bootstrap, err := exec.Command(j.Program, "connect", "envoy", "-bootstrap",
			"-sidecar-for", destination, "-grpc-addr", j.GRPC, "-admin-bind", admin).Output()
		ct.Check(t, err)
		ct.Start(t, envoytest.Program(t), "-c", ct.File(t, "envoy.json", string(bootstrap)),
			"--disable-hot-restart", "--concurrency", "1", "-l", "warn")
		ct.Eventually(t, "LIVE\n", func() string { return ct.Get(admin + "/ready") })
		j.sidecars[destination] = ct.At(port)
	}
	if j.callers[source] == nil {
		leaf, _, err := j.Agent().ConnectCALeaf(source, nil)
		ct.Check(t, err)
		pair, err := tls.X509KeyPair([]byte(leaf.CertPEM), []byte(leaf.PrivateKeyPEM))
		ct.Check(t, err)
		j.callers[source] = &http.Client{Timeout: time.Minute, Transport: &http.Transport{
			ForceAttemptHTTP2: true, TLSClientConfig: &tls.Config{Certificates: []tls.Certificate{pair}, InsecureSkipVerify: true},
		}}
	}
	req, err := http.NewRequest(r.Method, "https://"+j.sidecars[destination], http.NoBody)
	ct.Check(t, err)
	req.URL.Path = r.Path
	if strings.Contains(r.Path, "*") { // Go would encode it
		req.URL.Opaque = r.Path
	}
	for name, value := range r.Headers {
		req.Header.Set(name, value)
	}
	resp, err := j.callers[source].Do(req)
	ct.Check(t, err)
	_, _ = io.Copy(io.Discard, resp.Body)
	if ct.Check(t, resp.Body.Close()); resp.StatusCode != http.StatusOK && resp.StatusCode != http.StatusForbidden {
		t.Fatalf("%s → %s, %s: %s", source, destination, r, resp.Status)
	}
	return resp.StatusCode == http.StatusOK
}
