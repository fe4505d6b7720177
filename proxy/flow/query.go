package flow

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"net/url"
	"strconv"
	"strings"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/fair"
)

// Limits on a Query.
const (
	MaxLimit    = 5000
	MinInterval = 500 * time.Millisecond
	MaxInterval = time.Minute
)

// ErrQuery is wrapped by the errors of Validate and ParseQuery.
var ErrQuery = errors.New("invalid query")

// Want is the type of data that a Query requests.
type Want string

// The query types.
const (
	// Records streams records of requests and connections as they complete.
	Records Want = "records"
	// Denials returns the retained records of denied traffic, newest first.
	Denials Want = "denials"
	// Find returns the record with the given ID.
	Find Want = "find"
	// Edges streams counter samples: one immediately, and then one per Interval.
	Edges Want = "edges"
	// Stacks returns the proxy's goroutine stacks, for a support bundle. The proxy pauses while they are written.
	Stacks Want = "stacks"
	// Unreachable returns the instances that the proxy currently can't connect to.
	Unreachable Want = "unreachable"
	// Outside returns records that each aggregate similar calls to a name outside the mesh.
	Outside Want = "outside"
	// Batches returns the counts that a proxy has collected for its agent, and Memory returns the
	// agent's traffic history. Package tally defines the Detail for both.
	Batches Want = "batches"
	Memory  Want = "memory"
	// Activity returns nothing, and completes once the proxy has traffic, which it may already have.
	Activity Want = "activity"
	// Sessions returns records that each aggregate one caller's open sessions to one port of a local instance. Calls is their number,
	// and Time is the start of the oldest.
	Sessions Want = "sessions"
	// Direct returns, as Detail, the listeners and connections that an agent observes outside the mesh.
	Direct Want = "direct"
)

// Query selects the traffic to report. Zero fields match everything.
type Query struct {
	Want Want `json:"want"`
	// Source and Destination are SERVICE, NAMESPACE/SERVICE, NAMESPACE/* or a
	// SPIFFE ID.
	Source      string `json:"source,omitempty"`
	Destination string `json:"destination,omitempty"`
	// Node, if set, is the only host that the servers query.
	Node string `json:"node,omitempty"`
	// Status is a code such as 403, or a class such as 4xx. It is compared with a request's CountedStatus.
	Status string `json:"status,omitempty"`
	Method string `json:"method,omitempty"`
	// Path is a prefix.
	Path string `json:"path,omitempty"`
	// Denied selects only denied and refused traffic, plus failed traffic if Failed is set. A Denials query implies it.
	Denied bool `json:"denied,omitempty"`
	Failed bool `json:"failed,omitempty"`
	// Both includes both proxies' records of a request. Otherwise, the caller's record is
	// included only for requests that its proxy did not forward.
	Both bool `json:"both,omitempty"`
	// Observed selects only records with an Observation.
	Observed bool `json:"observed,omitempty"`
	// TraceID selects the requests of one trace.
	TraceID string `json:"trace_id,omitempty"`
	// ID is the error ID or trace ID for a Find query.
	ID string `json:"id,omitempty"`
	// Since excludes older denials. Limit, if not 0, is the maximum number of historical records.
	Since time.Time `json:"since,omitzero"`
	Limit int       `json:"limit,omitempty"`
	// Interval is the time between samples. Zero means 2 s.
	Interval catalog.Duration `json:"interval,omitzero"`
	// Detail is the rest of a query for Batches or Memory. The pointer keeps a Query comparable.
	Detail *json.RawMessage `json:"detail,omitempty"`
	// Owner is the party whose share of the servers' and agents' query slots the query uses. The first server sets it.
	Owner fair.Owner `json:"owner,omitzero"`
}

// Validate returns an error, which wraps ErrQuery, if the query is invalid.
func (q Query) Validate() error {
	_, err := q.Filter()
	return err
}

// Lasting reports whether the response streams until the query is canceled.
func (q Query) Lasting() bool { return q.Want == Records || q.Want == Edges }

// texts and flags map the string and Boolean URL parameters to their fields.
func (q *Query) texts() map[string]*string {
	return map[string]*string{"src": &q.Source, "dst": &q.Destination, "status": &q.Status, "method": &q.Method, "path": &q.Path, "trace_id": &q.TraceID}
}

func (q *Query) flags() map[string]*bool {
	return map[string]*bool{"denied": &q.Denied, "failed": &q.Failed, "both": &q.Both, "observed": &q.Observed}
}

// Values encodes the query as URL parameters, without Want and ID.
func (q Query) Values() url.Values {
	v := url.Values{}
	for name, text := range q.texts() {
		if *text != "" {
			v.Set(name, *text)
		}
	}
	for name, on := range q.flags() {
		if *on {
			v.Set(name, "true")
		}
	}
	if !q.Since.IsZero() {
		v.Set("since", q.Since.UTC().Format(time.RFC3339Nano))
	}
	if q.Limit != 0 {
		v.Set("limit", strconv.Itoa(q.Limit))
	}
	if q.Interval != 0 {
		v.Set("interval", time.Duration(q.Interval).String())
	}
	return v
}

// ParseQuery parses a query from URL parameters. Unknown parameters are errors, so that a typo doesn't select everything.
func ParseQuery(want Want, v url.Values) (Query, error) {
	q := Query{Want: want}
	for name, values := range v {
		if len(values) != 1 {
			return q, fmt.Errorf("%w: %s is specified %d times", ErrQuery, name, len(values))
		}
		if err := q.parameter(name, values[0]); err != nil {
			return q, err
		}
	}
	return q, q.Validate()
}

func (q *Query) parameter(name, value string) error {
	if text := q.texts()[name]; text != nil {
		*text = value
		return nil
	}
	var err error
	switch name {
	case "denied", "failed", "both", "observed":
		*q.flags()[name], err = strconv.ParseBool(value)
	case "since":
		q.Since, err = time.Parse(time.RFC3339Nano, value)
	case "limit":
		q.Limit, err = strconv.Atoi(value)
	case "interval":
		var d time.Duration
		d, err = time.ParseDuration(value)
		q.Interval = catalog.Duration(d)
	default:
		return fmt.Errorf("%w: unknown parameter %q", ErrQuery, name)
	}
	if err != nil {
		return fmt.Errorf("%w: %s=%q: %w", ErrQuery, name, value, err)
	}
	return nil
}

// Filter returns the filter for the records that the query selects. Errors wrap
// ErrQuery.
func (q Query) Filter() (*Filter, error) {
	f := &Filter{denied: q.Denied, failed: q.Failed, both: q.Both, method: []byte(strings.ToUpper(q.Method)), path: []byte(q.Path), trace: q.TraceID}
	f.observed = q.Observed
	var err error
	switch q.Want {
	case Records, Edges, Stacks, Unreachable, Outside, Batches, Memory, Activity, Sessions, Direct:
	case Denials:
		f.denied = true
	case Find:
		if !ValidID(q.ID) && !ValidTraceID(q.ID) {
			return nil, fmt.Errorf("%w: invalid ID %q: expected 6 hexadecimal digits, or 32 for a trace ID", ErrQuery, q.ID)
		}
		f.id = q.ID
	default:
		return nil, fmt.Errorf("%w: unknown query type %q", ErrQuery, q.Want)
	}
	if f.source, err = parsePattern(q.Source); err != nil {
		return nil, fmt.Errorf("%w: source: %w", ErrQuery, err)
	}
	if f.destination, err = parsePattern(q.Destination); err != nil {
		return nil, fmt.Errorf("%w: destination: %w", ErrQuery, err)
	}
	if f.low, f.high, err = parseStatus(q.Status); err != nil {
		return nil, fmt.Errorf("%w: %w", ErrQuery, err)
	}
	switch {
	case len(q.Method) > MaxMethod || len(q.Path) > MaxPath:
		return nil, fmt.Errorf("%w: the method must be at most %d bytes and the path prefix at most %d bytes", ErrQuery, MaxMethod, MaxPath)
	case q.Path != "" && q.Path[0] != '/':
		return nil, fmt.Errorf("%w: path %q must start with a slash", ErrQuery, q.Path)
	case q.TraceID != "" && !ValidTraceID(q.TraceID):
		return nil, fmt.Errorf("%w: invalid trace ID %q: expected 32 lowercase hexadecimal digits", ErrQuery, q.TraceID)
	case q.Limit < 0 || q.Limit > MaxLimit:
		return nil, fmt.Errorf("%w: limit %d must be between 0 and %d", ErrQuery, q.Limit, MaxLimit)
	}
	if d := time.Duration(q.Interval); d != 0 && (d < MinInterval || d > MaxInterval) {
		return nil, fmt.Errorf("%w: interval %s must be between %s and %s", ErrQuery, d, MinInterval, MaxInterval)
	}
	return f, nil
}

// parseStatus parses "403", "4xx" or "". A high of 0 matches any status.
func parseStatus(s string) (low, high int, err error) {
	if s == "" {
		return 0, 0, nil
	}
	if class, ok := strings.CutSuffix(s, "xx"); ok && len(class) == 1 && '1' <= class[0] && class[0] <= '5' {
		low = int(class[0]-'0') * 100
		return low, low + 99, nil
	}
	n, err := strconv.Atoi(s)
	if err != nil || n < 100 || n > 599 {
		return 0, 0, fmt.Errorf("invalid status %q: expected a code such as 403 or a class such as 4xx", s)
	}
	return n, n, nil
}

// Filter selects records. It is immutable, and does not allocate.
type Filter struct {
	source, destination  pattern
	method, path         []byte
	low, high            int
	denied, failed, both bool
	observed             bool
	id, trace            string
}

// Match reports whether the query selects a record.
func (f *Filter) Match(s *Seen) bool {
	switch {
	case f.id != "":
		return s.Told
	case f.denied && (s.Verdict == Passed || s.Verdict == Failed && !f.failed):
		return false
	case !f.both && s.Direction == Outbound && s.Verdict == Passed && !s.leavesMesh():
		return false
	case f.observed && !s.Observed:
		return false
	case f.high != 0 && (s.Status < f.low || s.Status > f.high):
		return false
	case len(f.method) != 0 && !bytes.Equal(s.Method, f.method):
		return false
	case !bytes.HasPrefix(s.Path, f.path):
		return false
	}
	return f.source.match(s.Source) && f.destination.match(s.Destination)
}

// leavesMesh reports whether the destination's proxy is in a peer mesh, where it can't be queried.
func (s *Seen) leavesMesh() bool {
	return !s.Source.IsZero() && !s.Destination.IsZero() && s.Destination.TrustDomain != s.Source.TrustDomain
}

// MatchRecord is like Match, but takes a Record, and also compares the Find ID and the trace ID.
func (f *Filter) MatchRecord(r *Record) bool {
	seen := r.Seen()
	return (f.id == "" || f.id == r.ErrorID || f.id == r.TraceID) && (f.trace == "" || f.trace == r.TraceID) && f.Match(&seen)
}

// Between reports whether the query selects a pair of services.
func (f *Filter) Between(source, destination spiffe.ID) bool {
	return f.source.match(source) && f.destination.match(destination)
}

// pattern is one side of a Query. The zero pattern matches every identity.
type pattern struct {
	id   spiffe.ID
	name catalog.Name // its name may be "*"
}

func parsePattern(s string) (pattern, error) {
	if s == "" || s == "*" {
		return pattern{}, nil
	}
	if strings.HasPrefix(s, "spiffe://") {
		id, err := spiffe.Parse(s)
		return pattern{id: id}, err
	}
	name, err := ParseServices(s)
	return pattern{name: name}, err
}

// ParseServices parses SERVICE, NAMESPACE/SERVICE or NAMESPACE/* (which yields the name "*"). It
// returns the zero name for "", "*" and any SPIFFE ID that doesn't identify a service.
func ParseServices(s string) (catalog.Name, error) {
	if s == "" || s == "*" {
		return catalog.Name{}, nil
	}
	if strings.HasPrefix(s, "spiffe://") {
		id, err := spiffe.Parse(s)
		return Service(id), err
	}
	if ns, ok := strings.CutSuffix(s, "/*"); ok {
		return catalog.Name{Namespace: ns, Name: "*"}, catalog.CheckLabel(ns)
	}
	return catalog.ParseName(s)
}

func (p *pattern) match(id spiffe.ID) bool {
	switch {
	case !p.id.IsZero():
		return id == p.id
	case p.name.IsZero():
		return true
	case id.Kind != spiffe.KindService || id.Namespace != p.name.Namespace:
		return false
	default:
		return p.name.Name == "*" || p.name.Name == id.Name
	}
}
