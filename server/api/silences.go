package api

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"
	"unicode"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/fair"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/apierr"
	"github.com/meshd/meshd/server/internal/incident"
	"github.com/meshd/meshd/server/state"
)

const (
	// maxMarks limits the silences, and separately the acknowledgments, plus the headroom of fair.Admits.
	maxMarks = 1000
	// silenceIDLength is the length of a silence's ID, in hexadecimal.
	silenceIDLength = 16
)

// An alertMarker writes acknowledgments and silences.
type alertMarker struct{ api *API }

func (m alertMarker) acknowledge(c *call) (any, error) {
	req, err := optionalBody[client.AcknowledgeRequest](c, "acknowledgment")
	if err != nil {
		return nil, err
	}
	if err := req.Validate(); err != nil {
		return nil, apierr.Invalid("acknowledgment", err)
	}

	alert, err := m.openAlert(c)
	if err != nil {
		return nil, err
	}

	key := incident.AcknowledgmentKey(alert.ID)
	stored := state.Acknowledgment{
		Incident: alert.Incident, Mark: m.newMark(c, alert, cmp.Or(req.Duration.Std(), client.DefaultAcknowledgment), req.Comment),
	}

	err = m.commit(c, "acknowledged alert "+alert.ID+describeMark(stored.Mark), func(tx *state.Tx) error {
		return putMark(tx, state.Acknowledgments, key, stored, func(a state.Acknowledgment) string { return a.Mark.Team })
	})
	if err != nil {
		return nil, err
	}

	return incidentReader(m).get(c)
}

func (m alertMarker) unacknowledge(c *call) (any, error) {
	alert, err := m.openAlert(c)
	if err != nil {
		return nil, err
	}

	key := incident.AcknowledgmentKey(alert.ID)

	err = m.commit(c, "removed the acknowledgment of alert "+alert.ID, func(tx *state.Tx) error {
		if _, ok := state.Acknowledgments.Get(tx, key); ok {
			state.Acknowledgments.Delete(tx, key)
		} else if alert.Acknowledged != nil && alert.CausedBy != "" {
			return &client.Error{
				Code: client.CodeConflict, Message: "alert " + alert.ID + " is acknowledged through its root cause", Next: "remove the cause's acknowledgment instead",
			}
		}

		return nil
	})
	if err != nil {
		return nil, err
	}

	return incidentReader(m).get(c)
}

// openAlert returns the alert that the URL names, if it is active and the caller may acknowledge it.
func (m alertMarker) openAlert(c *call) (client.Alert, error) {
	alert, _, err := incidentReader(m).find(c)
	if err != nil {
		return client.Alert{}, err
	}

	if err := authorizeMark(c, alert.Alert); err != nil {
		return client.Alert{}, err
	}

	if !alert.End.IsZero() {
		return client.Alert{}, &client.Error{
			Code: client.CodeConflict, Message: fmt.Sprintf("alert %s was resolved at %s, so its acknowledgment can't be changed", alert.ID, alert.End.Format(time.RFC3339)),
		}
	}

	return alert.Alert, nil
}

func (m alertMarker) silence(c *call) (any, error) {
	req, err := body[client.SilenceRequest](c, "silence")
	if err != nil {
		return nil, err
	}
	if err := req.Validate(); err != nil {
		return nil, apierr.Invalid("silence", err)
	}

	subject, err := m.subjectOf(c, req)
	if err != nil {
		return nil, err
	}
	if err := authorizeMark(c, subject); err != nil {
		return nil, err
	}

	stored := state.Silence{
		Alert: subject.ID, Code: subject.Code, Service: subject.Service, Source: subject.Source, Node: subject.Node,
		Mark: m.newMark(c, subject, req.Duration.Std(), req.Comment),
	}

	// A caller has one silence per target, so a retry is harmless and a repetition extends it.
	shown := incident.Describe("", stored)
	shown.ID = acl.Hash([]byte(shown.By + "\n" + shown.Target()))[:silenceIDLength]

	err = m.commit(c, "silenced "+shown.Target()+describeMark(stored.Mark), func(tx *state.Tx) error {
		return putMark(tx, state.Silences, shown.ID, stored, func(s state.Silence) string { return s.Mark.Team })
	})
	if err != nil {
		return nil, err
	}

	shown.Writable = true

	return shown, nil
}

// subjectOf returns the alert that a valid request names, or one that stands for its service or node. A service or node need not exist yet.
func (m alertMarker) subjectOf(c *call, req client.SilenceRequest) (client.Alert, error) {
	switch {
	case req.Node != "":
		return client.Alert{Node: req.Node}, nil
	case req.Service != "":
		name, err := catalog.ParseName(req.Service)

		return client.Alert{Service: name.String()}, err
	}

	alert, ok := m.api.cfg.Incidents.LastAlert(req.Alert)
	if !ok || !c.seesAlert(alert) { // scan for a hidden alert too, so that the response time doesn't reveal it
		active := m.api.cfg.Alerts.Alerts(c.Context())

		i := slices.IndexFunc(active, func(a client.Alert) bool { return a.ID == req.Alert && c.seesAlert(a) })
		if i < 0 {
			return client.Alert{}, &client.Error{
				Code: client.CodeNotFound, Message: fmt.Sprintf("alert %q is not active or on record, or is not visible to you", m.api.conceal(req.Alert)),
			}
		}

		alert = active[i]
	}

	return alert, nil
}

func (m alertMarker) unsilence(c *call) (any, error) {
	id := c.PathValue("id")

	var shown client.Silence
	err := m.commit(c, "", func(tx *state.Tx) error {
		stored, ok := state.Silences.Get(tx, id)

		subject := incident.SubjectOf(stored.Value)
		if !ok || !c.seesAlert(subject) {
			return &client.Error{
				Code: client.CodeNotFound, Message: fmt.Sprintf("silence %q does not exist, has expired, or is not visible to you", m.api.conceal(id)),
			}
		}
		if err := authorizeMark(c, subject); err != nil {
			return err
		}

		shown = incident.Describe(id, stored.Value)
		state.Silences.Delete(tx, id)

		return nil
	})
	if err != nil {
		return nil, err
	}

	c.detail = "deleted the silence of " + shown.Target() + " by " + shown.By

	return shown, nil
}

// authorizeMark requires permission to acknowledge or silence an alert, and makes its subject the audited resource.
func authorizeMark(c *call, alert client.Alert) error {
	needed := incident.Permissions(alert)
	c.what = needed[0]

	for _, what := range needed {
		if err := acl.Authorize(c.who, what); err != nil {
			return err
		}
	}

	return nil
}

func (m alertMarker) newMark(c *call, subject client.Alert, duration time.Duration, comment string) state.AlertMark {
	now := m.api.cfg.Now().UTC()

	return state.AlertMark{
		By: c.who.String(), At: now, Until: now.Add(duration), Comment: oneLine(comment),
		Team: fair.OwnerOf(c.Context()).Group, Rules: incident.RulesOf(c.who, subject),
	}
}

// oneLine replaces each run of whitespace and control characters with a space.
func oneLine(comment string) string {
	return strings.Join(strings.FieldsFunc(comment, func(r rune) bool { return unicode.IsSpace(r) || unicode.IsControl(r) }), " ")
}

// describeMark completes the detail of an audit record.
func describeMark(mark state.AlertMark) string {
	detail := " until " + mark.Until.Format(time.RFC3339)
	if mark.Comment != "" {
		detail += ": " + mark.Comment
	}

	return detail
}

// commit runs a transaction for a caller whose token is still valid, and notes it for the audit record.
func (m alertMarker) commit(c *call, detail string, write func(*state.Tx) error) error {
	position, err := m.api.cfg.State.Update(c.Context(), func(tx *state.Tx) error {
		if err := c.stillValid(tx); err != nil {
			return err
		}

		return write(tx)
	})
	if err != nil {
		return err
	}

	c.revision, c.detail = position.Revision, detail

	return nil
}

// putMark writes a silence or an acknowledgment if its team has room for it.
func putMark[V any](tx *state.Tx, table state.Table[string, V], key string, mark V, teamOf func(V) string) error {
	held, used := 0, 0
	for other, stored := range table.All(tx.Snapshot()) {
		if other == key && teamOf(stored.Value) == teamOf(mark) {
			return table.Put(tx, key, mark)
		}

		if used++; teamOf(stored.Value) == teamOf(mark) {
			held++
		}
	}

	// Even if the table is full, each team gets one.
	if held > 0 && !fair.Admits(held, used, maxMarks) {
		return &client.Error{
			Code:    client.CodeConflict,
			Message: fmt.Sprintf("too many %ss: your team has %d of the mesh's %d", table.Kind(), held, used), Next: "remove some, or wait until they expire",
		}
	}

	return table.Put(tx, key, mark)
}
