package notify

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/alert"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/ports"
)

func TestStormResolvesNothing(t *testing.T) {
	d, all := newFakeReceiver(target{}, 0), []client.Alert{{ID: "mild", Severity: client.FactWarn}}
	d.notice(all...)
	for i := range 500 {
		all = append(all, client.Alert{ID: fmt.Sprint(i), Severity: client.FactFail})
	}
	n := d.notice(all...)
	if len(n.Resolved) > 0 || len(n.Firing) != maxPerShare+1 || !strings.HasPrefix(n.Firing[maxPerShare].Cause, "400 more") {
		t.Errorf("%d resolved, %d firing", len(n.Resolved), len(n.Firing))
	}
}

// TestStormsLeaveRoom fills a receiver with the alerts of many teams. Each other party must still get its own.
func TestStormsLeaveRoom(t *testing.T) {
	d := newFakeReceiver(target{}, 0)
	var all []client.Alert
	for i := range 150 {
		all = append(all, client.Alert{ID: fmt.Sprint("node", i), Node: fmt.Sprint("a-", i), Severity: client.FactFail})
		for team := range 20 {
			service := fmt.Sprintf("team-%d/s%d", team, i)
			all = append(all, client.Alert{ID: service, Service: service, Severity: client.FactWarn})
		}
	}
	d.notice(all...)
	all = append(all,
		client.Alert{ID: "another team", Service: "b/api", Severity: client.FactFail},
		client.Alert{ID: "a failure after warnings", Service: "team-0/api", Severity: client.FactFail},
		client.Alert{ID: "another team's node", Node: "b-1", Severity: client.FactFail},
		client.Alert{ID: "a server", Severity: client.FactFail}, client.Alert{ID: "another server", Severity: client.FactFail})
	if n := d.notice(all...); len(n.Firing) != 5 || len(n.Resolved) > 0 || len(d.told) > 1300 {
		t.Errorf("after %d alerts: firing %v, resolved %v", len(d.told), n.Firing, n.Resolved)
	}
}

func TestEventsOfAQuietTeamAreKept(t *testing.T) {
	n := NewNotifier(Config{Webhooks: []Receiver{{URL: "http://127.0.0.1/"}}}, "mesh.test", slog.New(slog.DiscardHandler))
	n.Event(client.TimelineEvent{Service: "b/api"})
	for i := range 2 * maxEvents {
		n.Event(client.TimelineEvent{Service: "a/api", ID: fmt.Sprint(i)})
	}
	if events := n.outboxes[0].events; len(events) != maxEvents || events[0].Service != "b/api" || events[maxEvents-1].ID != fmt.Sprint(2*maxEvents-1) {
		t.Errorf("%d events, from %v", len(events), events[0])
	}
}

func TestWebhookThatFailsAtFirst(t *testing.T) {
	notices, statuses := make(chan client.Notice), make(chan int)
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		var n client.Notice
		if err := json.NewDecoder(r.Body).Decode(&n); err != nil || r.Header.Get("Authorization") != "Bearer token" {
			t.Errorf("%v, %v", err, r.Header)
		}
		notices <- n
		w.Header().Set("Location", "/login")
		w.WriteHeader(<-statuses)
	}))
	_ = server.Listener.Close()
	server.Listener = check.Must(net.Listen("tcp", ports.Address(t))) // reserved, so that it stays closed below
	server.Start()
	defer server.Close()
	file := func(content string) string {
		path := filepath.Join(t.TempDir(), "file")
		if err := os.WriteFile(path, []byte("\ufeff"+content+"\r\n"), 0o600); err != nil {
			t.Fatal(err)
		}
		return path
	}
	hook := Receiver{URLFile: file(server.URL + "/secret"), TokenFile: file("token"), Ignore: []string{"dull"}}
	n := NewNotifier(Config{For: new(catalog.Duration), Webhooks: []Receiver{hook}}, "mesh.test", slog.New(slog.DiscardHandler))
	m := alert.NewMonitor(alert.Facts(func(context.Context, time.Time) []client.Alert {
		return []client.Alert{{ID: "a", Code: "disk", Severity: client.FactFail, Summary: "full", Cause: "\x1b<!channel>\n", Node: "vm"}, {ID: "b", Code: "dull"}}
	}), 0, nil)
	n.Event(client.TimelineEvent{Summary: "returned"})
	go n.Run(t.Context(), m.Poll, nil)
	<-notices
	statuses <- http.StatusFound
	if got, want := (<-notices).Text, "mesh.test\nFAIL full: &lt;!channel&gt; → meshctl check --node vm\nreturned"; got != want {
		t.Errorf("the second try has %q, want %q", got, want)
	}
	if got := fmt.Sprint(n.Failures(t.Context(), time.Now())); !strings.Contains(got, "302") || strings.Contains(got, "secret") {
		t.Errorf("the failure is %s", got)
	}
	statuses <- http.StatusOK
	n.Event(client.TimelineEvent{Summary: "done"})
	if got := (<-notices).Text; got != "mesh.test\ndone" {
		t.Errorf("afterwards it gets %q", got)
	}
	statuses <- http.StatusOK
	server.Close()
	if got := n.Test(t.Context(), "me")[0].Error; got == "" || strings.Contains(got, "secret") {
		t.Errorf("a test of a dead receiver says %q", got)
	}
}

func TestConfig(t *testing.T) {
	for want, r := range map[string]Receiver{
		"<nil>": {URL: "https://chat.test/x"}, "exactly one of url and url_file": {}, "url: must be a URL": {URL: "chat.test:9093"},
		"url_file: must be an absolute path": {URLFile: "hook"}, "must be warn or fail": {URLFile: "/hook", Severity: "critical"},
	} {
		if got := fmt.Sprint(Config{Webhooks: []Receiver{r}}.Validate()); !strings.Contains(got, want) {
			t.Errorf("%+v: %s, want %s", r, got, want)
		}
	}
}

func TestSymptomsAreSentInsideTheirCause(t *testing.T) {
	all := []client.Alert{
		{ID: "c", Code: "denied", Severity: client.FactWarn, Summary: "denied"},
		{ID: "s", Code: "errors", Severity: client.FactFail, Summary: "web fails", CausedBy: "c", Path: "a/db → a/web"},
	}
	for want, to := range map[string]target{
		"\nFAIL denied\n↳ web fails (a/db → a/web)": {Receiver: Receiver{Severity: client.FactFail}},
		"\nFAIL web fails":              {Receiver: Receiver{Ignore: []string{"denied"}}},
		"\nWARN denied":                 {Receiver: Receiver{Ignore: []string{"errors"}}},
		"\nFAIL web fails\nFAIL denied": {alertmanager: true},
	} {
		if got := textOf(client.Notice{Firing: (&outbox{target: to}).selected(all)}); got != want {
			t.Errorf("%+v: got %q, want %q", to, got, want)
		}
	}
	d := newFakeReceiver(target{}, 0)
	d.notice(all[1:]...)
	n := d.notice(all...)
	if body, _ := json.Marshal(n); len(n.Resolved) > 0 || !strings.Contains(string(body), `"symptoms":[{"id":"s"`) {
		t.Errorf("when the cause is found later, the webhook gets %s", body)
	}
}

func TestRetryAfter(t *testing.T) {
	now := time.Unix(1e9, 0).UTC()
	for value, want := range map[string]time.Duration{
		"": 0, "soon": 0, "-1": 0, "30": 30 * time.Second, "99999999999999999999": maxRetryAfter,
		now.Add(time.Minute).Format(http.TimeFormat): time.Minute, now.Add(-time.Minute).Format(http.TimeFormat): 0,
	} {
		if got := retryAfter(http.Header{"Retry-After": {value}}, now); got != want {
			t.Errorf("%q: got %s, want %s", value, got, want)
		}
	}
	var requests atomic.Int32
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		if requests.Add(1) == 1 {
			w.Header().Set("Retry-After", "600")
			w.WriteHeader(http.StatusTooManyRequests)
		}
	}))
	defer server.Close()
	n := NewNotifier(Config{Webhooks: []Receiver{{URL: server.URL}}}, "mesh.test", slog.New(slog.DiscardHandler))
	o := n.outboxes[0]
	for range 3 {
		n.Event(client.TimelineEvent{Summary: "rolled back"})
		n.send(t.Context(), o, client.Notice{})
	}
	limited, ok := errors.AsType[*retryLaterError](o.failure)
	if !ok || requests.Load() != 1 || len(o.events) != 3 {
		t.Fatalf("%d requests and %d queued events after %v", requests.Load(), len(o.events), o.failure)
	}
	limited.at = now
	if _, delivered := n.send(t.Context(), o, client.Notice{}); !delivered {
		t.Errorf("nothing is delivered after the wait: %v", o.failure)
	}
}
