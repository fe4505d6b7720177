//go:build integration

package terraform_test

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/fault/cluster"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
)

// A scenario is a series of changes to resources and services that no other scenario uses.
type scenario struct {
	// fixed is the part of the manifest that never changes, and start is the rest before the first step.
	fixed, start string
	steps        []step
}

// A step changes resources of one kind.
type step struct {
	kind client.Kind
	// manifest replaces the scenario's start, or the previous step's manifest.
	manifest string
	// cuts is the caller that the step cuts off. It is empty for a harmless step.
	cuts string
}

// withoutHarmfulStep returns why TestPreviewsNameTheCallersThatFail makes no harmful change of a kind, or "" if it must make one.
func withoutHarmfulStep(kind client.Kind) string {
	return map[client.Kind]string{
		client.KindPolicy:   "it controls only the API",
		client.KindRole:     "it controls only the API",
		client.KindJoinRule: "it affects only hosts that join later",
	}[kind]
}

// TestPreviewsNameTheCallersThatFail makes harmless and harmful changes of every kind under live traffic, with each client.
// Each change combines a step of every scenario. With FULL=1, each step is a change of its own.
func TestPreviewsNameTheCallersThatFail(t *testing.T) {
	t.Parallel()

	for name, drive := range map[string]driver{"api": viaAPI, "meshctl": viaMeshctl, "terraform": viaTerraform, "ansible": viaAnsible} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			// Traffic capture and discovery need hosts with their own network namespaces.
			captured := startLiveSite(t, meshtest.Config{Programs: cluster.Programs(), Namespaces: true})
			adoptions := []scenario{captured.adoptions()}

			w := newLiveSite(t)
			scenarios := w.scenarios()
			requireEveryKind(t, slices.Concat(scenarios, adoptions))

			w.runScenarios(scenarios, drive, name == "terraform")
			captured.runScenarios(adoptions, drive, name == "terraform")
		})
	}
}

// runScenarios compares the preview of each change with the calls that then fail. With needsState, Terraform first adopts the resources.
func (w *liveSite) runScenarios(scenarios []scenario, drive driver, needsState bool) {
	manifests := make([]string, len(scenarios))
	for i, s := range scenarios {
		manifests[i] = s.fixed + "\n" + s.start
	}

	current := parse(w.t, strings.Join(manifests, "\n"))
	w.start(current)

	if needsState {
		w.configure(current)
		w.must("apply", "-auto-approve")
	}

	var failing []string

	for _, change := range changesOf(scenarios) {
		var want []string
		var kinds []client.Kind

		for i, step := range change {
			manifests[i], kinds = scenarios[i].fixed+"\n"+step.manifest, append(kinds, step.kind)
			if step.cuts != "" {
				want = append(want, step.cuts)
			}
		}
		slices.Sort(want)

		next := parse(w.t, strings.Join(manifests, "\n"))

		shown, apply := drive(w.site, newTransition(current, next))
		if got := cutCallers(shown); !slices.Equal(got, want) || strings.Contains(shown, "no preview") {
			w.t.Errorf("the preview of a change to %v names %v, want %v:\n%s", kinds, got, want, shown)
		}

		apply()

		current, failing = next, append(failing, want...)
		w.awaitFailing(failing)
	}
}

// changesOf returns the changes to make, each as steps by the index of their scenario.
func changesOf(scenarios []scenario) (changes []map[int]step) {
	for i, s := range scenarios {
		for n, one := range s.steps {
			if check.Full() {
				n = len(changes)
			}
			if n == len(changes) {
				changes = append(changes, map[int]step{})
			}
			changes[n][i] = one
		}
	}

	return changes
}

func requireEveryKind(t *testing.T, scenarios []scenario) {
	t.Helper()

	harmful, harmless := map[client.Kind]bool{}, map[client.Kind]bool{}

	for _, s := range scenarios {
		for _, step := range s.steps {
			harmful[step.kind] = harmful[step.kind] || step.cuts != ""
			harmless[step.kind] = harmless[step.kind] || step.cuts == ""
		}
	}

	for _, form := range client.Forms() {
		if kind := form.Kind; !harmless[kind] || !harmful[kind] && withoutHarmfulStep(kind) == "" {
			t.Errorf("the scenarios need a harmless and a harmful change of kind %s", kind)
		}
	}
}

// A liveSite is a site with callers that keep calling.
type liveSite struct {
	*site
	callers, apps *meshtest.Host
	// calls make one request each, and are keyed by the caller's name in a preview.
	calls map[string]func() error
}

func newLiveSite(t *testing.T) *liveSite {
	t.Helper()

	return startLiveSite(t, meshtest.Config{Programs: cluster.Programs()})
}

func startLiveSite(t *testing.T, config meshtest.Config) *liveSite {
	t.Helper()

	s, host := startSite(t, config), meshtest.HostConfig{}
	if config.Namespaces {
		host.AgentHCL = "discover = true"
	}

	return &liveSite{
		site: s, calls: map[string]func() error{},
		callers: s.mesh.Join("callers", host), apps: s.mesh.Join("apps", host),
	}
}

// call adds a caller that requests a URL.
func (w *liveSite) call(caller, address string, transport *http.Transport, header http.Header) {
	transport.DisableKeepAlives = true
	httpClient := &http.Client{Transport: transport, Timeout: 5 * time.Second}

	w.calls[caller] = func() error {
		request := check.Must(http.NewRequestWithContext(w.t.Context(), http.MethodGet, address, nil))
		if header != nil {
			request.Header = header.Clone()
		}

		response, err := httpClient.Do(request)
		if err != nil {
			return err
		}
		defer response.Body.Close() //nolint:errcheck // only read

		if body, _ := io.ReadAll(response.Body); response.StatusCode != http.StatusOK {
			return fmt.Errorf("%s: %s", response.Status, body)
		}

		return nil
	}
}

// serve runs an HTTP service, with more settings for its definition.
func serve(host *meshtest.Host, name, settings string) {
	host.DefineService(name, fmt.Sprintf("port = %d\nprotocol = \"http\"\n%s", host.Serve(meshtest.Respond(name)), settings))
}

// connect adds a caller with an upstream, and returns an intention that allows its calls.
func (w *liveSite) connect(caller, destination string) string {
	w.call(caller, w.callers.DefineCaller(caller, destination), &http.Transport{}, nil)

	return allow(caller, destination)
}

func allow(source, destination string) string {
	return fmt.Sprintf("intention %q %q { action = \"allow\" }\n", source, destination)
}

// block returns a resource in HCL.
func block(kind client.Kind, name string, settings ...string) string {
	return fmt.Sprintf("%s %q {\n%s\n}\n", kind, name, strings.Join(settings, "\n"))
}

// start writes the first configuration, and keeps calling until the test ends. It returns once the servers know every caller.
func (w *liveSite) start(resources []client.Resource) {
	for _, r := range resources { // one at a time, because a namespace's services register only once it exists
		check.Retry(w.t, "the servers accept "+string(r.Spec), func() error {
			_, err := w.api.Apply(w.t.Context(), client.ApplyRequest{Resources: []client.Resource{r}})
			return err
		})
	}

	w.awaitFailing(nil)

	var traffic sync.WaitGroup

	w.t.Cleanup(traffic.Wait)
	traffic.Go(func() { w.keepCalling(w.t.Context()) })

	check.Retry(w.t, "the servers know every caller", func() error {
		direct := check.Must(w.api.Discovery(w.t.Context(), "")).Calls
		flows := w.mesh.Meshctl("flows", "--by", "edge", "-o", "json") + string(check.Must(json.Marshal(direct)))

		for caller := range w.calls {
			if name := caller[strings.LastIndexAny(caller, ":/")+1:]; !strings.Contains(flows, name+`"`) {
				return fmt.Errorf("%s is missing from %s", caller, flows)
			}
		}

		return nil
	})
}

func (w *liveSite) keepCalling(ctx context.Context) {
	for ctx.Err() == nil {
		for _, call := range w.calls {
			_ = call() // awaitFailing checks the results
		}
		time.Sleep(500 * time.Millisecond)
	}
}

// awaitFailing waits until the proxies enforce the current configuration, and exactly these callers fail.
func (w *liveSite) awaitFailing(want []string) {
	w.t.Helper()
	w.mesh.MeshctlWait("intention", "allow", "fence", "*")

	check.Within(w.t, check.Timeout, fmt.Sprint("only these callers fail: ", want), func() (problems string) {
		for caller, call := range w.calls {
			if err := call(); (err != nil) != slices.Contains(want, caller) {
				problems += fmt.Sprintf("\n%s: error %v", caller, err)
			}
		}

		return problems
	})
}
