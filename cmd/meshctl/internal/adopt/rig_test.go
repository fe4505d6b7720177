package adopt_test

import (
	"bytes"
	"context"
	"encoding/json"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/httputil"
	"net/netip"
	"net/url"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/cmd/meshctl/internal/adopt"
	"github.com/meshd/meshd/cmd/meshctl/resource"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
)

// rig is a real server behind a stand-in for what hosts report: web on node a calls db on node b.
type rig struct {
	t   *testing.T
	api *client.Client
	dir string

	input     string
	terminal  *os.File // replaces input
	onOutput  func(text string)
	interrupt func()

	mu        sync.Mutex
	discovery client.Discovery
	health    catalog.Health
	failures  []flow.Record
	// before and after are one caller's traffic in the mesh, before and after the current command's first write.
	before, after []flow.Flow
	written       bool
	// attempts are the connection attempts after that write.
	attempts []flow.Flow
	// pathResults holds the result of the paths to each node. If it is nil, the test of the paths fails.
	pathResults map[string]client.TestedPath
	// missedQueries is how many discovery queries node b will miss after the first write.
	missedQueries int
}

func name(text string) catalog.Name { return check.Must(catalog.ParseName(text)) }

func endpoint(service, node string) client.DirectEndpoint {
	return client.DirectEndpoint{Service: name(service), Node: node, Unit: service + ".service", Captured: true}
}

func callFrom(source client.DirectEndpoint) client.DirectCall {
	return client.DirectCall{
		Source: source, Destination: endpoint("db", "b"), Port: "default", Connections: 9, Idle: catalog.Duration(time.Minute),
		From: netip.MustParseAddr("192.0.2.1"), To: netip.MustParseAddrPort("192.0.2.2:3306"), Connected: true,
	}
}

func traffic(source string, counts flow.Counts) []flow.Flow {
	call := flow.Call{Source: spiffe.Service("mesh.test", "default", source), Destination: spiffe.Service("mesh.test", "default", "db")}

	return []flow.Flow{{Call: call, Counts: counts, Decision: flow.Passed}}
}

func newRig(t *testing.T) *rig {
	t.Helper()

	dir := check.Must(os.MkdirTemp("", "adopt")) //nolint:usetesting // socket paths must be short
	t.Cleanup(func() { _ = os.RemoveAll(dir) })

	config := server.Config{
		TrustDomain: "mesh.test", Name: "s1", DataDir: dir + "/data", AdminSocket: dir + "/server", Version: "test",
		Listener: check.Must(net.Listen("tcp", "127.0.0.1:0")),
	}
	backend := check.Must(server.New(config, slog.New(slog.DiscardHandler)))

	ended := make(chan error, 1)
	go func() { ended <- backend.Run(t.Context()) }()

	select {
	case <-backend.Started():
		t.Cleanup(func() { check.NoError(t, <-ended) })
	case err := <-ended:
		t.Fatal(err)
	}

	r := &rig{t: t, dir: dir, health: "passing", api: check.Must(client.New(client.Config{Address: "unix://" + config.AdminSocket}))}

	call, hour := callFrom(endpoint("web", "a")), catalog.Duration(time.Hour)
	ports := []client.DiscoveredPort{{Name: "default", Port: 3306, Addresses: []netip.AddrPort{call.To}}}
	r.discovery = client.Discovery{
		Hosts: []client.DiscoveryHost{{Node: "a", Observed: hour, Connect: "held"}, {Node: "b", Observed: 2 * hour}, {Node: "c", Unknown: "disabled"}},
		Calls: []client.DirectCall{call},
		Workloads: []client.DiscoveredWorkload{
			{DirectEndpoint: call.Destination, Instance: "db", Adoptable: true, Ports: ports},
			{DirectEndpoint: call.Source, Instance: "web", Adoptable: true},
		},
	}

	front := &http.Server{Handler: r}
	go front.Serve(check.Must(net.Listen("unix", dir+"/front"))) //nolint:errcheck // it ends with Close
	t.Cleanup(func() { _ = front.Close() })

	r.put(client.KindNode, `{"name": "a", "services": ["web"]}`)
	r.put(client.KindNode, `{"name": "b", "services": ["db"]}`)
	r.put(client.KindService, `{"name": "db", "ports": [{"name": "default", "protocol": "tcp"}]}`)

	return r
}

func (r *rig) ServeHTTP(w http.ResponseWriter, request *http.Request) {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.written = r.written || request.Method == http.MethodPut

	var response any

	switch request.URL.Path {
	case "/v1/discovery":
		r.discovery.Workloads[0].Stage = r.stage(request.Context())
		response = r.discovery

		if r.written && r.missedQueries > 0 {
			r.missedQueries--
			response = client.Discovery{Hosts: []client.DiscoveryHost{{Node: "b", Unknown: "silent"}}}
		}
	case "/v1/flows":
		report := flow.Report{Until: time.Now(), Flows: r.before}
		if r.written && r.after != nil {
			total := r.after[0]
			for _, earlier := range r.before {
				total.Add(earlier.Counts)
			}
			report.Flows = []flow.Flow{total}
		}
		if request.URL.Query().Get("by") == string(flow.ByInstance) {
			report.Flows = nil
			if r.written {
				report.Flows = r.attempts
			}
		}
		response = report
	case "/v1/adoptions/test":
		r.servePathTest(w, request)
		return
	case "/v1/denials":
		response = flow.Answer{Records: r.failures}
	case "/v1/instances":
		response = client.List{Items: []client.Item{{
			Ref:    client.Ref{Kind: client.KindInstance, Parts: []string{"default", "db", "b", "db"}},
			Spec:   json.RawMessage(`{"service": "db", "node": "b"}`),
			Status: check.Must(json.Marshal(catalog.InstanceStatus{Health: r.health})),
		}}}
	default:
		r.forward(w, request)
		return
	}

	w.Header().Set("Content-Type", "application/json")
	_ = json.NewEncoder(w).Encode(response)
}

// forward passes a request to the real server.
func (r *rig) forward(w http.ResponseWriter, request *http.Request) {
	forward := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: "server"})
	forward.Transport = &http.Transport{DisableKeepAlives: true, DialContext: func(context.Context, string, string) (net.Conn, error) {
		return net.Dial("unix", r.dir+"/server")
	}}
	forward.ServeHTTP(w, request)
}

// edit changes what the hosts report.
func (r *rig) edit(change func()) {
	r.mu.Lock()
	defer r.mu.Unlock()

	change()
}

func (r *rig) addCall(source client.DirectEndpoint) {
	r.edit(func() { r.discovery.Calls = append(r.discovery.Calls, callFrom(source)) })
}

func (r *rig) put(kind client.Kind, spec string) {
	check.Must(r.api.Apply(r.t.Context(), client.ApplyRequest{Resources: []client.Resource{{Kind: kind, Spec: json.RawMessage(spec)}}}))
}

func (r *rig) stage(ctx context.Context) catalog.Stage {
	var adoption catalog.Adoption

	item, _ := r.api.Get(ctx, client.Ref{Kind: client.KindAdoption, Parts: []string{"default", "db"}})
	_ = json.Unmarshal(item.Spec, &adoption) // empty if there is none

	return adoption.Stage
}

func (r *rig) wantStage(want catalog.Stage) {
	r.t.Helper()

	got := r.stage(r.t.Context())
	if got != want {
		r.t.Fatalf("the stage is %q, want %q", got, want)
	}
}

// when runs an action as soon as the next command prints a text.
func (r *rig) when(text string, action func()) {
	r.onOutput = func(printed string) {
		if strings.Contains(printed, text) {
			action()
		}
	}
}

type writerFunc func([]byte) (int, error)

func (f writerFunc) Write(p []byte) (int, error) { return f(p) }

// run checks a command's exit code and output, and returns its standard output. A text that starts with ~ must be absent.
func (r *rig) run(code int, line string, texts ...string) []byte {
	r.t.Helper()
	r.edit(func() { r.written = false })

	var all, stdout bytes.Buffer

	record := writerFunc(func(p []byte) (int, error) {
		if r.onOutput != nil {
			r.onOutput(string(p))
		}

		return all.Write(p)
	})

	environment := map[string]string{"MESH_ADDR": "unix://" + r.dir + "/front", "HOME": r.dir}
	app := &cli.App{In: strings.NewReader(r.input), Env: func(key string) string { return environment[key] }}
	if r.terminal != nil {
		app.In = r.terminal
	}
	app.Attach(io.MultiWriter(record, &stdout), record)

	root := &cobra.Command{Use: "meshctl", SilenceErrors: true, SilenceUsage: true}
	root.AddCommand(adopt.Command(app), resource.ApplyCommand(app), resource.IntentionCommand(app), resource.NodesCommand(app))
	app.Flags(root)
	root.SetArgs(strings.Fields(strings.Replace(line, "adopt", "adopt --watch 1ms", 1)))

	ctx, cancel := context.WithCancel(r.t.Context())
	defer cancel()

	r.interrupt = cancel
	err := root.ExecuteContext(app.Intercept(ctx))
	r.onOutput, r.input = nil, ""

	if err != nil {
		all.WriteString(err.Error())
	}

	r.t.Logf("$ meshctl %s\n%s", line, &all)
	if cli.ExitCode(err) != code {
		r.t.Fatalf("exit code %d, want %d", cli.ExitCode(err), code)
	}

	for _, text := range texts {
		text, absent := strings.CutPrefix(text, "~")
		if strings.Contains(all.String(), text) == absent {
			r.t.Errorf("the output contains %q: %t", text, absent)
		}
	}

	return stdout.Bytes()
}
