package flow

import (
	"fmt"
	"net/url"
	"slices"
	"strconv"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
)

const (
	// CountsKept is how long hosts retain counts.
	CountsKept = 24 * time.Hour
	// UsesKept is how long the servers retain a call after its last use.
	UsesKept = 90 * 24 * time.Hour
)

// View selects how the flows of a Report are grouped.
type View string

// The views.
const (
	// ByEdge: Source and Destination.
	ByEdge View = "edge"
	// ByService: Destination.
	ByService View = "service"
	// ByCall: Source, Destination, Port, Method, Path, Upgrade, Decision, Class and
	// Observation.
	ByCall View = "call"
	// ByInstance: Destination, Node and Instance, as seen by callers. Each attempt counts, and its latency is measured up to the response headers.
	ByInstance View = "instance"
	// ByTime: Time, one flow for each step.
	ByTime View = "time"
	// ByCut: Source, Destination, Instance, Cut, and the Node that reported it. Sessions is the number of sessions and requests that were cut.
	ByCut View = "cut"
	// ByEndpoint groups HTTP and gRPC requests by Destination, Port, Method and Path. Like ByCall, it requires the service:tap permission.
	ByEndpoint View = "endpoint"
	// ByStatus groups HTTP and gRPC requests by Destination, Class and Status.
	ByStatus View = "status"
	// BySite groups the calls that reach ingress gateways by Source (the gateway), Destination (the site's service, or
	// else the gateway) and Site. No other view includes the calls that a gateway rejected.
	BySite View = "site"
)

// Window is a query for the traffic history of a time range.
type Window struct {
	// By defaults to ByEdge.
	By View `json:"by,omitempty"`
	// Source and Destination are as in a Query.
	Source      string `json:"source,omitempty"`
	Destination string `json:"destination,omitempty"`
	// Status selects the requests with a status code, such as "401", or a class, such as "5xx".
	Status string `json:"status,omitempty"`
	// Method selects the requests with an HTTP method, in any case. It requires the service:tap permission.
	Method string `json:"method,omitempty"`
	// Path selects the requests whose path template starts with this prefix, such as /users/{n}. It requires the service:tap permission.
	Path string `json:"path,omitempty"`
	// Until defaults to now, and Since to an hour before Until.
	Since time.Time `json:"since,omitzero"`
	Until time.Time `json:"until,omitzero"`
	// Step is the minimum step length for ByTime. It defaults to a sixtieth of the window.
	Step catalog.Duration `json:"step,omitzero"`
	// Callers excludes the counts from the destinations' proxies.
	Callers bool `json:"callers,omitempty"`
	// Observed excludes calls without an Observation.
	Observed bool `json:"observed,omitempty"`
	// Sort is "calls" (busiest first, the default), "errors" (most errors and rejections first), "latency", or "last" (least recently used first).
	Sort string `json:"sort,omitempty"`
	// Limit, if not 0, is the maximum number of flows.
	Limit int `json:"limit,omitempty"`
}

// Filter returns the filter for Source and Destination. Errors wrap ErrQuery.
func (w Window) Filter() (*Filter, error) {
	return Query{Want: Edges, Source: w.Source, Destination: w.Destination}.Filter()
}

// Validate returns an error, which wraps ErrQuery, if the window is invalid.
func (w Window) Validate() error {
	switch {
	case !slices.Contains([]View{"", ByEdge, ByService, ByCall, ByInstance, ByTime, ByCut, ByEndpoint, ByStatus, BySite}, w.By):
		return fmt.Errorf("%w: cannot group by %q: must be edge, service, call, endpoint, status, instance, site, time or cut", ErrQuery, w.By)
	case !slices.Contains([]string{"", "calls", "errors", "latency", "last"}, w.Sort):
		return fmt.Errorf("%w: cannot sort by %q: must be calls, errors, latency or last", ErrQuery, w.Sort)
	case !w.Until.IsZero() && w.Since.After(w.Until):
		return fmt.Errorf("%w: the time range ends before it starts: since must be earlier than until", ErrQuery)
	case w.Step < 0 || w.Step.Std() > CountsKept:
		return fmt.Errorf("%w: step %s must be between 1s and 24h", ErrQuery, w.Step.Std())
	case w.Limit < 0:
		return fmt.Errorf("%w: limit %d must be a positive number, or 0 for no limit", ErrQuery, w.Limit)
	}
	if err := w.validateRequestFilters(); err != nil {
		return err
	}
	_, err := w.Filter()
	return err
}

func (w *Window) texts() map[string]*string {
	return map[string]*string{
		"by": (*string)(&w.By), "src": &w.Source, "dst": &w.Destination, "sort": &w.Sort,
		"status": &w.Status, "method": &w.Method, "path": &w.Path,
	}
}

func (w *Window) times() map[string]*time.Time {
	return map[string]*time.Time{"since": &w.Since, "until": &w.Until}
}

// Values encodes the window as URL parameters.
func (w Window) Values() url.Values {
	v := url.Values{}
	for name, text := range w.texts() {
		if *text != "" {
			v.Set(name, *text)
		}
	}
	for name, at := range w.times() {
		if !at.IsZero() {
			v.Set(name, at.UTC().Format(time.RFC3339Nano))
		}
	}
	if w.Step != 0 {
		v.Set("step", w.Step.Std().String())
	}
	if w.Callers {
		v.Set("callers", "true")
	}
	if w.Observed {
		v.Set("observed", "true")
	}
	if w.Limit != 0 {
		v.Set("limit", strconv.Itoa(w.Limit))
	}
	return v
}

// ParseWindow parses a window from URL parameters, as strictly as ParseQuery does.
func ParseWindow(v url.Values, now time.Time) (w Window, err error) {
	for name, values := range v {
		if len(values) != 1 {
			return w, fmt.Errorf("%w: %s is specified %d times", ErrQuery, name, len(values))
		}
		switch value := values[0]; name {
		case "by", "src", "dst", "sort", "status", "method", "path":
			*w.texts()[name] = value
		case "since", "until":
			*w.times()[name], err = ParseTime(value, now)
		case "step":
			err = w.Step.UnmarshalText([]byte(value))
		case "callers":
			w.Callers, err = strconv.ParseBool(value)
		case "observed":
			w.Observed, err = strconv.ParseBool(value)
		case "limit":
			w.Limit, err = strconv.Atoi(value)
		default:
			return w, fmt.Errorf("%w: unknown parameter %q", ErrQuery, name)
		}
		if err != nil {
			return w, fmt.Errorf("%w: %s: %w", ErrQuery, name, err)
		}
	}
	return w, w.Validate()
}

// ParseTime parses an RFC 3339 timestamp, or a duration before now. "" yields the zero time.
func ParseTime(text string, now time.Time) (time.Time, error) {
	if at, err := time.Parse(time.RFC3339Nano, text); err == nil || text == "" {
		return at, nil
	}
	if ago, err := catalog.ParseDuration(text); err == nil && ago >= 0 {
		return now.Add(-ago), nil
	}
	return time.Time{}, fmt.Errorf("invalid time %q: expected a duration such as 10m or a timestamp such as 2026-03-01T09:00:00Z", text)
}

// Report is the result of a Window query.
type Report struct {
	// Since and Until are the effective window: the requested one, widened to the history's resolution at that age and limited to CountsKept.
	Since time.Time        `json:"since"`
	Until time.Time        `json:"until"`
	Step  catalog.Duration `json:"step,omitzero"`
	Flows []Flow           `json:"flows"`
	// Total is the number of flows before the limit.
	Total int `json:"total"`
	Coverage
}

// Coverage describes how complete a traffic history result is.
type Coverage struct {
	// Hosts is the number of hosts that responded.
	Hosts int `json:"hosts"`
	// Silent lists the hosts whose traffic may be missing, and Inexact the hosts that counted
	// a different window than requested, and the filters that couldn't be applied to all requests. Each entry is "NAME: reason".
	Silent  []string `json:"silent,omitempty"`
	Inexact []string `json:"inexact,omitempty"`
}

// Call identifies a kind of request or session from a source to a destination.
type Call struct {
	Source      spiffe.ID `json:"source,omitzero"`
	Destination spiffe.ID `json:"destination,omitzero"`
	Port        string    `json:"port,omitempty"`
	// Method is empty for TCP. Path is a template, such as /users/{n}.
	Method  string `json:"method,omitempty"`
	Path    string `json:"path,omitempty"`
	Upgrade string `json:"upgrade,omitempty"`
}

// Flow is one row of a Report. The View determines which fields identify it.
type Flow struct {
	Time time.Time `json:"time,omitzero"`
	Call
	// Decision is Failed if a proxy ended the call before intentions were evaluated, and
	// Refused if the calling process is not the source's workload.
	Decision    Verdict     `json:"decision,omitempty"`
	Observation Observation `json:"observation,omitzero"`
	// Class is the status / 100; 0 without a response.
	Class int `json:"class,omitempty"`
	// Status is the HTTP status code, or the equivalent of a gRPC status. ByStatus sets it, and so does ByCall with a status filter.
	// It is 0 without a response, and for requests of which only the Class was recorded.
	Status   int    `json:"status,omitempty"`
	Node     string `json:"node,omitempty"`
	Instance string `json:"instance,omitempty"`
	Cut      Cut    `json:"cut,omitzero"`
	// Site is set only by BySite.
	Site SiteResult `json:"site,omitzero"`
	Counts
	// Rate is Calls per second, over the whole window.
	Rate float64 `json:"rate"`
	// ActiveSeconds is the part of the window that the flow has data for, from its first call to the window's end.
	// It is 0 for the steps of a time series.
	ActiveSeconds float64 `json:"active_seconds,omitempty"`
	// The latency quantiles are in milliseconds, and nil if Latency is empty.
	P50 *float64 `json:"p50_ms,omitempty"`
	P95 *float64 `json:"p95_ms,omitempty"`
	P99 *float64 `json:"p99_ms,omitempty"`
	// TCPCounts and ResponseQuantiles describe the traffic inside TCP sessions.
	TCPCounts
	ResponseQuantiles
	// Responses is the number of responses behind ResponseQuantiles.
	Responses uint64 `json:"tcp_responses,omitempty"`
	// Waiting is set only if the window ends now, and not for ByTime, ByStatus or ByCut.
	Waiting Waiting `json:"waiting,omitzero"`
	// Verdict and Evidence are the results of Assess. They are empty for ByCut.
	Verdict  Assessment `json:"verdict,omitempty"`
	Evidence string     `json:"evidence,omitempty"`
	// First and Last are the first and last use in the window. For an edge or a call, they are the first and last use known to the servers.
	First time.Time `json:"first,omitzero"`
	Last  time.Time `json:"last,omitzero"`
}

// ActiveRate returns the calls per second over ActiveSeconds, so that a long window doesn't dilute new traffic.
func (f *Flow) ActiveRate() float64 {
	if f.ActiveSeconds == 0 {
		return f.Rate
	}

	return float64(f.Calls()) / f.ActiveSeconds
}
