package tally

import (
	"cmp"
	"encoding/json"
	"fmt"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/flow"
)

// The views that only servers ask for.
const (
	// ByUse groups by Call and Decision, regardless of which side saw the call. Class is 4 or 0.
	ByUse flow.View = "use"
	// ByEjection groups ejections by instance, reason and step.
	ByEjection flow.View = "ejection"
)

// maxSteps limits the length of a time series.
const maxSteps = 360

// Question is the Detail of a flow.Memory query. The response's Detail is a Remark.
type Question struct {
	// Window has both Since and Until set, in whole seconds.
	flow.Window
	// Now is the requester's current time.
	Now time.Time `json:"now"`
	// Services, if not nil, limits the result to traffic from or to these services.
	Services []catalog.Name `json:"services"`
	// TCP also requests the TCP counts. It adds rows without calls for sessions that were opened before the window.
	TCP bool `json:"tcp,omitempty"`
	// Waiting also requests the waiting requests; see WantsWaiting.
	Waiting bool `json:"waiting,omitempty"`
	// Cuts adds the rows of flow.ByCut to those of another view.
	Cuts bool `json:"cuts,omitempty"`
	// ClientErrors keeps the rows of class 4 separate in every view, because the encoding has no field for their count.
	ClientErrors bool `json:"client_errors,omitempty"`
	// ResponseTimes omits the durations that aren't response times; see the function of that name.
	ResponseTimes bool `json:"response_times,omitempty"`
	// Statuses keeps the status codes of flow.ByCall separate.
	Statuses bool `json:"statuses,omitempty"`
	// Group, if set, is the view of a report that filters or groups requests. By is then flow.ByCall, and Report applies
	// the filters. Hosts leave out the details that the report doesn't need.
	// For flow.BySite, By is flow.ByCut, under which hosts return those rows.
	Group flow.View `json:"group,omitempty"`
	// MaxRows is how many rows another server may return, in any number of messages. Hosts ignore it.
	MaxRows int `json:"max_rows,omitempty"`
	// Binary keeps 0.7.0 from encoding the tables of its response in base64. Nothing else reads it, so the next release can drop it.
	Binary bool `json:"binary,omitempty"`
}

// Remark holds a host's caveats about its response, and the requests that its counts don't include yet.
type Remark struct {
	// Missing is why the newest counts may be missing.
	Missing string `json:"missing,omitempty"`
	// MissingCode classifies Missing.
	MissingCode flow.ErrorCode `json:"missing_code,omitempty"`
	// Inexact describes how the counted window differs from the requested one.
	Inexact string `json:"inexact,omitempty"`
	// Waiting is set if the question asked for it.
	Waiting []flow.WaitingGroup `json:"waiting,omitempty"`
}

// AddTo records a host's response in c.
func (r Remark) AddTo(c *flow.Coverage, node string) {
	c.Hosts++
	if r.Missing != "" {
		c.Silent = append(c.Silent, node+": "+r.Missing)
	}
	if r.Inexact != "" {
		c.Inexact = append(c.Inexact, node+": "+r.Inexact)
	}
}

// resolution returns the granularity that a window's bounds are rounded to. Hosts retain slightly more.
func resolution(age, length time.Duration) time.Duration {
	switch age = age.Truncate(time.Second); {
	case age <= 30*time.Second:
		return time.Second
	case age <= 5*time.Minute:
		return 10 * time.Second
	case length <= 2*time.Hour:
		return time.Minute
	default:
		return 10 * time.Minute
	}
}

// Ask returns the question for a valid window, widened so that all hosts can count the same
// range. The range is empty if it is outside their retention period.
func Ask(w flow.Window, now time.Time) Question {
	now = now.UTC()
	within := func(t time.Time) time.Time { return now.Add(-min(max(now.Sub(t), 0), flow.CountsKept)) }
	if w.Until.IsZero() || w.Until.After(now) {
		w.Until = now
	}
	if w.Since.IsZero() {
		w.Since = w.Until.Add(-time.Hour)
	}
	outside := now.Sub(w.Until) > flow.CountsKept || w.Since.After(now)
	w.By, w.Since, w.Until = cmp.Or(w.By, flow.ByEdge), within(w.Since), within(w.Until)
	length := w.Until.Sub(w.Since)
	first, last := resolution(now.Sub(w.Since), length), resolution(now.Sub(w.Until), length)
	step := time.Duration(0)
	if w.By == flow.ByTime || w.By == ByEjection || w.By == flow.ByInstance && w.Step > 0 {
		step = max(cmp.Or(w.Step.Std(), (length/60).Truncate(time.Second)), length/maxSteps, first)
		step = (step + first - 1).Truncate(first)
		first = step // keeps steps aligned as the window moves
	}
	w.Step, w.Since = catalog.Duration(step), w.Since.Truncate(first)
	if w.Until = w.Until.Add(last - 1).Truncate(last); !w.Until.Before(now) {
		w.Until = now.Truncate(time.Second).Add(time.Second)
	}
	if outside {
		w.Until = w.Since
	}

	q := Question{Window: w, Now: now, ClientErrors: true}
	if w.FiltersRequests() || w.By == flow.ByEndpoint || w.By == flow.ByStatus {
		q.By, q.Group = flow.ByCall, w.By
		q.Statuses = w.Status != "" || w.By == flow.ByStatus
	}
	if w.By == flow.BySite {
		q.By, q.Group = flow.ByCut, w.By
	}

	return q
}

// Query returns the query that carries the question.
func (q Question) Query() flow.Query {
	return flow.Query{Want: flow.Memory, Source: q.Source, Destination: q.Destination, Detail: new(Detail(q))}
}

// Detail encodes a value for a query or a response.
func Detail[T Question | Remark | Pull | Batch](v T) json.RawMessage {
	data, _ := json.Marshal(v) // these types always marshal
	return data
}

// DetailOf decodes the Detail of a query. Errors wrap flow.ErrQuery.
func DetailOf[T Question | Pull](q flow.Query) (v T, err error) {
	if q.Detail == nil {
		return v, fmt.Errorf("%w: a %s query requires the detail field", flow.ErrQuery, q.Want)
	}
	if err := json.Unmarshal(*q.Detail, &v); err != nil {
		return v, fmt.Errorf("%w: %w", flow.ErrQuery, err)
	}
	return v, nil
}

// Selector returns a function that reports whether a row matches, and clears the fields that were not
// requested. The row keeps its Own service, which the server uses to validate it.
func (q Question) Selector() (func(*Key, *Value) bool, error) {
	filter, err := q.Filter()
	if err != nil {
		return nil, err
	}
	named := make(map[catalog.Name]bool, len(q.Services))
	for _, name := range q.Services {
		named[name] = true
	}
	requests := newRequestFilter(q.Window)
	return func(k *Key, v *Value) bool {
		switch {
		case !q.selectsSide(k),
			!q.TCP && !v.TCP.Empty(), // hosts keep TCP counts in rows of their own
			q.Callers && k.Side == Received, q.Observed && k.Observation.Would == "", !filter.Between(k.Source, k.Destination):
			return false
		case q.Services != nil && !named[flow.Service(k.Destination)] && (!named[flow.Service(k.Source)] || k.Source.TrustDomain != k.Destination.TrustDomain):
			return false
		}
		if q.ResponseTimes {
			v.Latency = ResponseTimes(k, v)
		}
		class := k.Class
		if project(q.By, k, v); q.ClientErrors && class == 4 {
			k.Class = class
		}
		if !q.Statuses || q.By != flow.ByCall {
			k.Status = 0
		}
		if q.Group != "" {
			requests.condense(q.Group, k)
		}
		return true
	}, nil
}

// WantsOpenSessions reports whether the response includes the sessions that are open now.
func (q Question) WantsOpenSessions() bool { return q.TCP && q.Until.After(q.Now) }

// AddOpenSessions adds a proxy's open sessions, which are an encoded table, to the response t. In a time series, they belong to the
// last step.
func (q Question) AddOpenSessions(t Table, open []byte) error {
	selected, err := q.Selector()
	if err != nil {
		return err
	}
	now := q.Now.Unix()
	return Scan(open, func(k *Key, v *Value) {
		if !selected(k, v) {
			return
		}
		if step := int64(q.Step.Std().Seconds()); step > 0 {
			k.Time = now - (now-q.Since.Unix())%step
		}
		v.First, v.Last = now, now
		t.Add(k, v)
	})
}

func project(by flow.View, k *Key, v *Value) {
	switch by {
	case flow.ByCall:
	case ByUse:
		if k.Observation = (flow.Observation{}); k.Class != 4 {
			k.Class = 0
		}
		if v.Latency = (flow.Sketch{}); k.Side == Sent && k.Source.TrustDomain == k.Destination.TrustDomain {
			v.Counts = flow.Counts{} // the destination has counted it, and reports to this mesh
		}
	case flow.ByTime:
		side := k.Side
		if k.crossesMeshes() {
			side = Unsent // no other row of this mesh counts these calls, so they must not take part in the choice of a side
		}
		*k = Key{Side: side, Time: k.Time, Call: flow.Call{Source: k.Own(), Destination: k.Own()}}
	default:
		k.Call = flow.Call{Source: k.Source, Destination: k.Destination}
		k.Decision, k.Class, k.Observation = "", 0, flow.Observation{}
	}
}

// crossesMeshes reports whether the row counts calls to or from a peer mesh.
func (k *Key) crossesMeshes() bool {
	return !k.Source.IsZero() && !k.Destination.IsZero() && k.Source.TrustDomain != k.Destination.TrustDomain
}
