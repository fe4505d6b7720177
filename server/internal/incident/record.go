// Package incident records alerts over time, groups them into incidents for each reader, and applies acknowledgments and silences.
//
// A record covers one occurrence of one alert. Records are replicated through a journal instead of the store, so they work without a
// quorum. Only acknowledgments and silences are stored. See server/alert/DESIGN.md.
package incident

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"encoding/base32"
	"encoding/json"
	"strconv"
	"strings"
	"time"

	"github.com/meshd/meshd/internal/fair"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/lifecycle"
)

const (
	// reopenWithin is how soon an alert must return to continue its record, so that a flapping alert is one incident.
	reopenWithin = lifecycle.ReturnWindow
	// refreshEvery is how often an open record is rewritten if nothing important has changed.
	refreshEvery = 5 * time.Minute
	// maxFormerCauses limits the earlier causes that a record remembers.
	maxFormerCauses = 3
	// digestLength is the length of the part of an ID that identifies the alert, in base 32.
	digestLength = 12
)

// A record is one occurrence of an alert. It is immutable once it is in a Log.
type record struct {
	// Alert has the highest severity so far. Its acknowledgment and silence are set only after the end.
	Alert client.Alert `json:"alert"`
	// First and Last are when a server first and last saw the alert. Until the record has ended, Last lags by up to refreshEvery.
	First time.Time `json:"first"`
	Last  time.Time `json:"last"`
	Ended bool      `json:"ended,omitempty"`
	// Steady repeats the start of the hold time. It is read only from a stored record that has no State.
	Steady time.Time       `json:"steady"`
	State  lifecycle.State `json:"state,omitzero"`
	// Cause is the ID of the root cause's record.
	Cause string `json:"cause,omitempty"`
	// Former lists the earlier causes, oldest first. An incident keeps a symptom that outlasts it.
	Former []formerCause `json:"former,omitempty"`
}

type formerCause struct {
	ID    string    `json:"id"`
	Path  string    `json:"path,omitempty"`
	Until time.Time `json:"until"`
}

// digestOf returns a short, URL-safe name for an alert ID.
func digestOf(alertID string) string {
	sum := sha256.Sum256([]byte(alertID))

	return strings.ToLower(base32.StdEncoding.EncodeToString(sum[:])[:digestLength])
}

// id returns the alert's digest and a second during the occurrence. Any such second identifies the record, so an ID stays valid when a
// merge moves First.
func (r *record) id() string {
	return digestOf(r.Alert.ID) + "-" + strconv.FormatInt(r.First.Unix(), 36)
}

// parseID reverses record.id. It returns zero values if id is malformed.
func parseID(id string) (digest string, second int64) {
	digest, text, _ := strings.Cut(id, "-")

	second, err := strconv.ParseInt(text, 36, 64)
	if err != nil {
		return "", 0
	}

	return digest, second
}

// reach returns the latest time at which a sighting of the alert still belongs to the record.
func (r *record) reach() time.Time {
	if r.Ended {
		return r.Last.Add(reopenWithin)
	}

	return r.Last.Add(refreshEvery + reopenWithin)
}

// merged combines two versions of one occurrence. The result doesn't depend on their order, so all servers converge.
func merged(a, b record) record {
	out := a
	if compareVersions(a, b) < 0 {
		out = b
	}

	out.First = earlier(a.First, b.First)
	out.Alert.Since = earlier(a.Alert.Since, b.Alert.Since)
	out.Alert.Severity = worse(a.Alert.Severity, b.Alert.Severity)

	return out
}

// compareVersions orders versions by time. At the same time, an end wins, then the newer state, and then the content decides.
func compareVersions(a, b record) int {
	if order := a.Last.Compare(b.Last); order != 0 {
		return order
	}

	content := func(r record) []byte {
		r.First, r.Alert.Since, r.Alert.Severity = time.Time{}, time.Time{}, "" // these are merged separately
		text, _ := json.Marshal(r)                                              // the Log rejects a record that can't be encoded

		return text
	}

	switch {
	case a.Ended == b.Ended:
		return cmp.Or(a.State.Updated.Compare(b.State.Updated), bytes.Compare(content(a), content(b)))
	case a.Ended:
		return 1
	default:
		return -1
	}
}

func earlier(a, b time.Time) time.Time {
	if b.Before(a) {
		return b
	}

	return a
}

func later(a, b time.Time) time.Time {
	if b.After(a) {
		return b
	}

	return a
}

func worse(a, b string) string {
	if a == client.FactFail || b == client.FactFail {
		return client.FactFail
	}

	return max(a, b)
}

// TeamOf returns the team whose share an alert counts toward, or "" for an alert about the servers. An alert about calls belongs to the
// caller, which can cause any number of them. teamOfNode may be nil.
func TeamOf(a client.Alert, teamOfNode func(node string) string) string {
	team := fair.Namespace(cmp.Or(a.Source, a.Service))

	switch {
	case team != "" || a.Node == "":
		return team
	case teamOfNode == nil:
		return "nodes of "
	default:
		return "nodes of " + teamOfNode(a.Node)
	}
}
