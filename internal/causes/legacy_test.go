package causes_test

import (
	"maps"
	"os"
	"strings"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/causes"
	"github.com/meshd/meshd/proxy/flow"
)

// The messages in this file are what releases 0.1.0 (bcc4826), 0.2.0 (6755569) and 0.3.0 (a6db0d5) send. Don't reword them.

// Agents of 0.1.0 report no problems.
func TestReleasedProblems(t *testing.T) {
	const (
		omitted2     = "left out of the plan: default/web>shop/db:default: "
		omitted3     = "omitted from the proxy configuration: default/web>shop/db:default: "
		unreachable2 = "db on node vm-b can't be reached at 192.0.2.1:7443: "
		unreachable3 = "db on node vm-b is unreachable at 192.0.2.1:7443: "
	)

	for _, c := range []struct {
		release string
		code    catalog.ProblemCode
		text    string
		want    catalog.ProblemKind
	}{
		{"0.2.0", "plan", omitted2 + "there is no service shop/db: nobody has registered it", causes.UpstreamMissing},
		{"0.3.0", "plan", omitted3 + "service shop/db does not exist: it has not been registered", causes.UpstreamMissing},
		{"0.3.0", "plan", omitted3 + "service shop/db has no instances: it was removed after its last one stopped", causes.UpstreamMissing},
		{"0.3.0", "plan", omitted3 + `service shop/db has no port "admin"; available ports: default`, ""},
		{"0.2.0", "plan", "mesh-proxy does not answer the agent → systemctl restart mesh-proxy", causes.ProxyHung},
		{"0.3.0", "plan", "mesh-proxy is not responding to the agent → systemctl restart mesh-proxy", causes.ProxyHung},
		{"0.2.0", "plan", "mesh-proxy takes no new plan: process 7 stays at plan 3 → systemctl restart mesh-proxy", ""},
		{"0.3.0", "definition", "source nomad is not responding, so its last known instances remain registered: EOF", ""},
		{"0.2.0", "unreachable", unreachable2 + "i/o timeout", "timeout"},
		{"0.2.0", "unreachable", unreachable2 + "connect: connection refused (instance db-2)", "refused"},
		{"0.3.0", "unreachable", unreachable3 + "connect: no route to host", "unreachable"},
		{"0.3.0", "unreachable", unreachable3 + "read: connection reset by peer", "reset"},
		{"0.3.0", "unreachable", unreachable3 + "its application is not accepting connections (instance EOF)", "other"},
	} {
		got := causes.Problem(catalog.Problem{Code: c.code, Text: c.text})
		if got.Kind != c.want || c.want == causes.UpstreamMissing && got.Subject != "shop/db" {
			t.Errorf("%s: got %+v, want kind %q", c.release, got, c.want)
		}

		typed := catalog.Problem{Code: c.code, Kind: "new-kind", Text: c.text}
		if causes.Problem(typed) != typed {
			t.Errorf("%q overrides the problem's kind", c.text)
		}
	}
}

func TestFingerprintKeepsReleasedAlertIDs(t *testing.T) {
	got := causes.Fingerprint("mesh-proxy is not responding to the agent → systemctl restart mesh-proxy")
	if got != "88a0e70a" {
		t.Errorf("got %s", got)
	}
}

func TestReleasedQueryErrors(t *testing.T) {
	for text, want := range map[string]flow.ErrorCode{
		`invalid query: nothing is known of "memory"`: flow.ErrorInvalidQuery, // 0.1.0, 0.2.0
		`invalid query: unknown query type "future"`:  flow.ErrorInvalidQuery, // 0.3.0
		"a proxy did not answer in time":              flow.ErrorProxyTimeout, // 0.1.0, 0.2.0
		"a proxy did not respond in time":             flow.ErrorProxyTimeout, // 0.3.0
		"mesh-proxy is not connected to the agent":    flow.ErrorOther,        // 0.3.0
	} {
		if causes.QueryCode("", text) != want {
			t.Errorf("%q is not %s", text, want)
		}
		if causes.QueryCode("new_code", text) != flow.ErrorOther {
			t.Errorf("%q overrides an unknown code", text)
		}
	}

	failed := map[string]string{"vm-a": "no answer", "vm-b": "its agent is too old to record traffic history"}
	if !maps.Equal(causes.LateHosts(nil, failed), map[string]bool{"vm-a": true}) {
		t.Error("vm-a is not the only late host")
	}
	if len(causes.LateHosts(map[string]bool{}, failed)) > 0 {
		t.Error("the text overrides the list of late hosts")
	}
}

func TestReleasedWarnings(t *testing.T) {
	const rollout, resume = "rollout default/api: to: the rollout to version=v2 ", "meshctl rollout resume api"

	for _, c := range []struct{ release, text, want string }{
		{"0.1.0, 0.2.0", "node a has joined already: the token admits nobody else without --replace", "node_joined"},
		{"0.3.0", "node a has already joined: no other host can join with this token unless it is created with --replace", "node_joined"},
		{"0.3.0", "node a is revoked: no host can join with this token unless it is created with --replace", ""},
		{"0.2.0", rollout + "has returned, and stays so; to begin it again: " + resume, "rolled_back"},
		{"0.3.0", rollout + "was rolled back and will not restart automatically; to restart it, run: " + resume, "rolled_back"},
	} {
		if causes.WarningCode(nil, c.text) != c.want {
			t.Errorf("%s: %q is not %q", c.release, c.text, c.want)
		}
		if causes.WarningCode(map[string]string{c.text: "new_code"}, c.text) != "new_code" {
			t.Errorf("%q overrides its code", c.text)
		}
	}
}

func TestReleasedListenOutputs(t *testing.T) {
	for output, want := range map[string]causes.ListenPhase{
		"listens at 127.0.0.1:80":                 causes.Listening, // 0.1.0, 0.2.0
		"nobody listens at 127.0.0.1:80 any more": causes.StoppedListening,
		"takes connections at 127.0.0.1:80":       causes.Unlisted, // 0.2.0
		"nobody has listened at 127.0.0.1:80 yet": causes.NeverListened,
		"listening on 127.0.0.1:80":               causes.Listening, // 0.3.0
		"no longer listening on 127.0.0.1:80":     causes.StoppedListening,
		"accepting connections on 127.0.0.1:80":   causes.Unlisted,
		"listening on 127.0.0.1:8080":             causes.NeverListened,
	} {
		if causes.SavedListenPhase(output, "127.0.0.1:80") != want {
			t.Errorf("%q is not %s", output, want)
		}
	}
}

// trailers.txt has the reasons and advice from each release's proxy/l7/reason.go.
func TestReleasedTrailers(t *testing.T) {
	data, err := os.ReadFile("testdata/trailers.txt")
	if err != nil {
		t.Fatal(err)
	}

	for line := range strings.Lines(string(data)) {
		release, message, _ := strings.Cut(strings.TrimSpace(line), " ")
		if !causes.IsOldProxyTrailer(message) {
			t.Errorf("%s: %q is not recognized", release, message)
		}
	}

	if causes.IsOldProxyTrailer("denied: not yours") {
		t.Error("an application's message is taken for a proxy's")
	}
}

func FuzzProblem(f *testing.F) {
	f.Add("plan", "x: service shop/db does not exist: y")
	f.Add("unreachable", "x: EOF (instance y)")

	f.Fuzz(func(t *testing.T, code, text string) {
		got := causes.Problem(catalog.Problem{Code: catalog.ProblemCode(code), Text: text})
		if got.Kind == "" && got.Subject == "" || len(got.Subject) > 127 {
			t.Errorf("no bounded identity: %+v", got)
		}
	})
}
