//go:build integration

package terraform_test

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httputil"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/fault/cluster"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/programs"
)

// TestPreviewCombinesResources covers changes whose effect depends on other resources in the same plan or playbook.
func TestPreviewCombinesResources(t *testing.T) {
	t.Parallel()

	w := newLiveSite(t)
	serve(w.apps, "db", "")

	exact, wildcard := parse(t, w.connect("web", "db")), parse(t, allow("*", "db"))
	both := slices.Concat(exact, wildcard)

	w.start(exact)
	w.configure(exact)
	w.must("apply", "-auto-approve")

	expect := func(what, shown string, want ...string) {
		t.Helper()

		if !slices.Equal(cutCallers(shown), want) || strings.Contains(shown, "no preview") {
			t.Errorf("%s should cut %v:\n%s", what, want, shown)
		}
	}

	expect("a playbook that replaces an intention", w.play(true, newTask("present", wildcard), newTask("absent", exact)))

	const drain = "name=apps drained=true close_sessions=true"
	expect("a drain", w.run(w.readToken, "ansible", "localhost", "--check", "-m", "meshd.mesh.mesh_node", "-a", drain), "web")

	prune := newTask("present", parse(t, allow("idle", "db")))
	prune.Set, prune.Prune = "db", true
	check.Must(w.api.Apply(t.Context(), client.ApplyRequest{Resources: exact, Set: prune.Set}))
	expect("a prune", w.play(true, prune), "web")

	w.write("main.tf", "resource \"mesh_intention\" \"web_db\" {\nsource = \"*\"\ndestination = \"db\"\naction = \"allow\"\n}")
	expect("a replacement in one block", w.plan())

	// Terraform may plan the deletion first.
	w.configure(wildcard)
	if shown := w.plan("-parallelism=1"); len(cutCallers(shown)) > 0 && !strings.Contains(shown, "Another resource in this plan may cover") {
		t.Errorf("a replacement by another block is reported as a certain cut:\n%s", shown)
	}

	w.configure(both)
	w.must("apply", "-auto-approve")

	// Either intention covers the other's deletion.
	expect("a playbook that deletes both intentions", w.play(true, newTask("absent", exact), newTask("absent", wildcard)), "web")
	expect("a serial destroy", w.plan("-destroy", "-parallelism=1"), "web")

	shown := w.plan("-destroy")
	if expect("a destroy", shown, "web"); !strings.Contains(shown, "Another resource in this plan may cover") {
		t.Errorf("a cut lacks the note about other resources:\n%s", shown)
	}

	// A saved plan stays valid when the traffic changes.
	w.apps.Proxy.Stop()
	w.must("apply", "plan.bin")
}

// interceptPreviews makes the clients use the admin socket through a proxy, and returns its count of previews. If hang is set, the proxy
// never responds to them.
func (s *site) interceptPreviews(hang *atomic.Bool) *atomic.Int64 {
	var previews atomic.Int64

	admin := strings.TrimPrefix(s.mesh.Servers[0].AdminAddress(), "unix://")
	socket := filepath.Join(filepath.Dir(admin), "proxy.sock")

	proxy := &httputil.ReverseProxy{
		Rewrite:   func(r *httputil.ProxyRequest) { r.Out.URL.Scheme, r.Out.URL.Host = "http", "meshd" },
		Transport: &http.Transport{DialContext: func(context.Context, string, string) (net.Conn, error) { return net.Dial("unix", admin) }},
	}

	server := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/v1/preview" {
			if previews.Add(1); hang.Load() {
				_, _ = io.Copy(io.Discard, r.Body) // only then does the server notice that the client has left
				<-r.Context().Done()

				return
			}
		}
		proxy.ServeHTTP(w, r)
	})}

	listener := check.Must(net.Listen("unix", socket))
	go func() { _ = server.Serve(listener) }() // returns when the server is closed
	s.t.Cleanup(func() { _ = server.Close() })

	s.env = append(s.env, "MESH_ADDR=unix://"+socket)

	return &previews
}

// denies returns a deny intention for each of n callers.
func denies(t *testing.T, n int) (all []client.Resource) {
	t.Helper()

	for i := range n {
		all = append(all, parse(t, fmt.Sprintf(`intention "web-%d" "db" { action = "deny" }`, i))...)
	}

	return all
}

func TestSlowPreviewIsReportedAsMissing(t *testing.T) {
	t.Parallel()

	var hang atomic.Bool

	s := newSite(t, cluster.Programs())
	previews := s.interceptPreviews(&hang)
	s.configure(denies(t, 12))
	hang.Store(true)

	out, code := s.try("plan", "-detailed-exitcode", "-out=plan.bin")
	if code != 2 || strings.Count(oneLine(out), "no preview") != 1 || previews.Load() != 1 {
		t.Errorf("want exit code 2, one request and one warning, but got exit code %d after %d requests:\n%s", code, previews.Load(), out)
	}

	deny := newTask("present", denies(t, 1))
	if out := s.play(true, deny); !strings.Contains(out, "did not respond in time") || !strings.Contains(out, "changed=1") {
		t.Errorf("check mode doesn't report the change and the missing preview:\n%s", out)
	}

	previews.Store(0)
	s.play(false, deny)
	s.must("apply", "plan.bin")
	s.configure(denies(t, 13))

	if out := s.must("apply", "-auto-approve"); previews.Load() > 0 || !strings.Contains(out, "no preview") {
		t.Errorf("denies waited for %d previews, or the apply doesn't say that it has none:\n%s", previews.Load(), out)
	}

	hang.Store(false)
	s.configure(append(denies(t, 12), parse(t, allow("web-12", "db"))...))

	if s.must("apply", "-auto-approve"); previews.Load() != 1 {
		t.Errorf("an update asked for %d previews, want one for the plan and none for the apply", previews.Load())
	}

	previews.Store(0)
	s.unchanged("after the apply")
	s.play(true, deny)

	if n := previews.Load(); n > 0 {
		t.Errorf("runs without changes asked for %d previews", n)
	}
}

func TestPreviousReleaseHasNoPreview(t *testing.T) {
	t.Parallel()

	dir := t.TempDir()
	check.NoError(t, programs.Latest().Install(dir, programs.Meshd, programs.Meshctl))

	s, resources := newSite(t, dir), denies(t, 12)
	s.configure(resources)

	for name, out := range map[string]string{
		"terraform": s.plan(), "ansible": s.play(true, newTask("present", resources[:1]), newTask("present", resources[1:2])),
	} {
		if strings.Count(out, client.ErrNoPreview.Error()) != 1 {
			t.Errorf("%s should say once that there is no preview:\n%s", name, out)
		}
	}

	s.must("apply", "plan.bin")
}

// TestOnlyExactIntentionsAreManaged checks that a destination's intentions exclude the wildcards and labels that also apply to it.
func TestOnlyExactIntentionsAreManaged(t *testing.T) {
	t.Parallel()

	s := newSite(t, cluster.Programs())
	s.mesh.Apply(block(client.KindLabel, "ops", `services = ["web"]`) + allow("label:ops", "*") + allow("web", "default/*"))
	s.write("main.tf", "resource \"mesh_intentions\" \"db\" {\ndestination = \"db\"\nintentions = { web = { action = \"allow\" } }\n}")
	s.must("apply", "-auto-approve")
	s.unchanged("next to wildcards")
	s.must("destroy", "-auto-approve")

	if left := check.Must(s.api.List(t.Context(), client.KindIntention, client.Selection{})).Items; len(left) != 2 {
		t.Errorf("the wildcard intentions should remain, but got %v", left)
	}
}
