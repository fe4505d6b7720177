package notify

import (
	"log/slog"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/incident"
	"github.com/meshd/meshd/server/internal/lifecycle"
)

// A fakeReceiver follows what a Notifier would send if every scan had a new leader.
type fakeReceiver struct {
	outbox *outbox
	hold   time.Duration
	log    *incident.Log
	told   []client.Alert
	now    time.Time

	blind, starting bool
}

func newFakeReceiver(to target, hold time.Duration) *fakeReceiver {
	return &fakeReceiver{outbox: &outbox{target: to}, hold: hold, log: incident.NewLog("", nil, slog.New(slog.DiscardHandler)), now: time.Now()}
}

// notice returns what is sent after a scan, 10 seconds after the last one. A node's team is its first letter.
func (r *fakeReceiver) notice(active ...client.Alert) client.Notice {
	seen := map[string]lifecycle.Observation{}
	for _, a := range active {
		seen[a.ID] = lifecycle.Observation{Evidence: lifecycle.Bad, Alert: a, Starting: r.starting}
	}

	states := r.log.States(r.now)
	r.now = r.now.Add(10 * time.Second)
	scan := states.Step(seen, r.blind, r.hold, r.now)
	r.log.Record(scan, true, &incident.Marks{})

	told := r.told
	r.told = r.outbox.openAlerts(told, scan, func(node string) string { return node[:1] })

	return r.outbox.changes(told, r.told)
}

// scan returns "+ID" for each alert that fires and "-ID" for each that resolves.
func (r *fakeReceiver) scan(active ...client.Alert) string {
	notice := r.notice(active...)

	var changes []string
	for _, a := range notice.Firing {
		changes = append(changes, "+"+a.ID)
	}
	for _, a := range notice.Resolved {
		changes = append(changes, "-"+a.ID)
	}
	slices.Sort(changes)

	return strings.Join(changes, " ")
}

// Each character is a scan that finds a warning (w), a failure (f), a symptom (c), a starting service (s) or nothing, or that is blind (?).
func TestNotificationsFollowTheLifecycle(t *testing.T) {
	warning := client.Alert{ID: "a", Severity: client.FactWarn}
	scans := map[rune][]client.Alert{
		'w': {warning},
		's': {warning},
		'f': {{ID: "a", Severity: client.FactFail}},
		'c': {{ID: "cause", Severity: client.FactWarn}, {ID: "a", Severity: client.FactWarn, CausedBy: "cause"}},
	}

	for _, test := range []struct{ severity, seen, want string }{
		{"", "ww........", ".........."},
		{"", "wwwwww......", "...+.....-.."},
		{"", "w.w.w.w.w.w....", "....+.........-"},
		{"", "wwwwffwfw....", "...++.......-"},
		{"", "ww....wwww", ".........+"},
		{"", "wwww??????w", "...+......."},
		{"", "w?????", "......"},
		{"", "sssssswwww", ".........+"},
		{"", "ccccw....", "...+...-."},
		{client.FactFail, "wwwwfwwww", "........."},
		{client.FactFail, "wwffffwwww", ".....+...-"},
	} {
		r := newFakeReceiver(target{Receiver: Receiver{Severity: test.severity}}, 30*time.Second)

		var got []byte
		for _, c := range test.seen {
			r.blind, r.starting = c == '?', c == 's'
			got = append(got, (r.scan(scans[c]...) + ".")[0])
		}

		if string(got) != test.want {
			t.Errorf("%+v: got %s", test, got)
		}
	}
}

func TestSilences(t *testing.T) {
	cause := client.Alert{ID: "db", Code: "service_down", Severity: client.FactWarn}
	own := client.Alert{ID: "own", Code: "errors", Severity: client.FactFail, CausedBy: "db"}
	foreign := client.Alert{ID: "foreign", Code: "errors", Severity: client.FactFail, CausedBy: "db"}

	silenced := func(a client.Alert) client.Alert {
		a.Silenced = &client.Silence{By: "user:ana"}
		return a
	}

	type step struct {
		active []client.Alert
		want   string
	}

	for name, test := range map[string]struct {
		to    target
		steps []step
	}{
		"another team's symptom is sent, and the cause after the silence": {steps: []step{
			{[]client.Alert{silenced(cause), silenced(own), foreign}, "+foreign"},
			{[]client.Alert{cause, own, foreign}, "+db"},
			{nil, "-db -foreign"},
		}},
		"an Alertmanager gets only the other team's symptom": {target{alertmanager: true}, []step{
			{[]client.Alert{silenced(cause), silenced(own), foreign}, "+foreign"},
			{nil, "-foreign"},
		}},
		"a sent alert doesn't escalate, and resolves only when it ends": {steps: []step{
			{[]client.Alert{cause}, "+db"},
			{[]client.Alert{silenced(client.Alert{ID: "db", Severity: client.FactFail}), silenced(own)}, ""},
			{nil, "-db"},
		}},
		"silencing a symptom doesn't resolve its cause": {target{Receiver: Receiver{Severity: client.FactFail}}, []step{
			{[]client.Alert{cause, own}, "+db"},
			{[]client.Alert{cause, silenced(own)}, ""},
			{nil, "-db"},
		}},
	} {
		r := newFakeReceiver(test.to, 0)
		for i, step := range test.steps {
			if got := r.scan(step.active...); got != step.want {
				t.Errorf("%s: scan %d sent %q, want %q", name, i, got, step.want)
			}
		}
	}
}

func TestNotificationsLinkToTheIncident(t *testing.T) {
	const link = "https://mesh.test/ui/#/incidents?id=abc-1"

	now := time.Date(2026, 3, 1, 9, 0, 0, 0, time.UTC)
	notice := client.Notice{Firing: []client.Alert{{
		ID: "a", Severity: client.FactFail, Summary: "db is down", URL: link,
		Acknowledged: &client.Acknowledgment{By: "user:ana", Until: now, Comment: "restarting"},
	}}}

	if got, want := textOf(notice), "\nFAIL db is down\n"+link; got != want {
		t.Errorf("got the text %q, want %q", got, want)
	}

	posted := forAlertmanager(notice, now)[0]
	if posted.GeneratorURL != link || posted.Annotations["acknowledged"] != "by user:ana until 2026-03-01T09:00:00Z: restarting" {
		t.Errorf("Alertmanager gets %+v", posted)
	}
}

func TestExternalURL(t *testing.T) {
	for url, valid := range map[string]bool{
		"https://mesh.test": true, "https://mesh.test:7400/prefix/": true, "mesh.test": false, "https://ana:secret@mesh.test": false, "https://mesh.test/#/now": false,
	} {
		if err := (Config{ExternalURL: url}).Validate(); (err == nil) != valid {
			t.Errorf("%s: got the error %v", url, err)
		}
	}
}
