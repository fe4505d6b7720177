// Package traffic defines how requests to a service are routed, and how slow or failed requests are handled.
//
// Users write two resource kinds, ServicePolicy and Route. NewPlan extracts the parts that apply to one
// caller and one port, Compile turns that plan into a Router, and Router.Decide routes a single request. The
// proxy and meshctl explain share this code path.
//
// The package does no I/O and uses no clock or random numbers. See DESIGN.md for the rationale, and
// docs/reference/traffic-mapping.md for the equivalent fields in other meshes.
package traffic

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
)

// A ServicePolicy configures the timeouts, retries, load balancing and limits for calls to a service.
type ServicePolicy struct {
	// Namespace is catalog.DefaultNamespace when empty.
	Namespace string `json:"namespace,omitempty"`
	// Name is the name of the service.
	Name string `json:"name"`
	Settings
	// Roles are subsets, on every port, that the mesh enforces.
	Roles Roles `json:"roles,omitempty"`
	// RolePeers are the peer meshes whose instances of the same service can hold Roles too.
	RolePeers []string `json:"role_peers,omitempty"`
	// SubsetRules are subsets, on every port, that can select tags and exclude instances.
	SubsetRules []SubsetRule `json:"subset_rules,omitempty"`
	// Ports override individual settings for specific ports.
	Ports []PortSettings `json:"ports,omitempty"`
	// ExtAuthz, RateLimitService and Filters run in the service's own proxies, in this order.
	ExtAuthz         *ExtAuthz         `json:"ext_authz,omitempty"`
	RateLimitService *RateLimitService `json:"rate_limit_service,omitempty"`
	Filters          []Filter          `json:"filters,omitempty"`
	// TLSOrigination, if set, makes the service's own proxies connect to its instances with TLS.
	TLSOrigination *catalog.ExternalTLS `json:"tls_origination,omitempty"`
	// Multiplex, if true, lets TCP sessions share connections between proxies. If nil, only small HTTP/1.1 requests share them, and
	// if false, neither do.
	Multiplex *bool `json:"multiplex,omitempty"`
	// Aperture, if false, makes even a quiet caller of a large service use all of its instances. nil means true.
	Aperture *bool `json:"aperture,omitempty"`
}

// PortSettings overrides the settings of a ServicePolicy for one port.
type PortSettings struct {
	Name string `json:"name"`
	Settings
}

// Settings are the traffic settings of a ServicePolicy. Zero and nil fields are inherited, ultimately from
// Defaults. A duration that is explicitly set to 0 disables the setting.
type Settings struct {
	// Subsets are named groups of instances, each selected by metadata values.
	Subsets map[string]map[string]string `json:"subsets,omitempty"`
	// DefaultSubset receives the requests that do not specify a subset. If it is empty, all instances do.
	DefaultSubset string `json:"default_subset,omitempty"`
	// FailoverRules are the failovers of individual destinations. They come before Failover.
	FailoverRules []FailoverRule `json:"failover_rules,omitempty"`
	// Failover is tried in order when no destination of a request has an instance.
	Failover    []Backend   `json:"failover,omitempty"`
	Timeouts    Timeouts    `json:"timeouts,omitzero"`
	Retry       Retry       `json:"retry,omitzero"`
	RetryBudget RetryBudget `json:"retry_budget,omitzero"`
	Limits      Limits      `json:"limits,omitzero"`
	Ejection    Ejection    `json:"ejection,omitzero"`
	// RateLimit is inherited as a whole. Ports that inherit it share one limit.
	RateLimit *RateLimit `json:"rate_limit,omitempty"`
	// PeerFailover comes after Failover, and is inherited as a whole.
	PeerFailover *PeerFailover `json:"peer_failover,omitempty"`
	// Balance is the load balancing algorithm. The default depends on the protocol.
	Balance Algorithm `json:"balance,omitempty" keyword:"lower"`
	// HashOn is the key of RingHash and Maglev. It is inherited together with Balance.
	HashOn Key   `json:"hash_on,omitzero"`
	Zones  Zones `json:"zones,omitempty" keyword:"lower"`
	// SlowStart is how long a new instance takes to get its full share.
	SlowStart *catalog.Duration `json:"slow_start,omitempty"`
	// MaxConnectionAge is the age after which a connection is closed gracefully.
	MaxConnectionAge *catalog.Duration `json:"max_connection_age,omitempty"`
	Deadline         Deadline          `json:"deadline,omitempty" keyword:"lower"`
}

// Timeouts are the timeouts that the caller's proxy enforces. See catalog.Timeouts for the meaning of each
// field.
type Timeouts struct {
	Request   *catalog.Duration `json:"request,omitempty"`
	PerTry    *catalog.Duration `json:"per_try,omitempty"`
	Idle      *catalog.Duration `json:"idle,omitempty"`
	MaxStream *catalog.Duration `json:"max_stream,omitempty"`
	Connect   *catalog.Duration `json:"connect,omitempty"`
}

// RetryBudget limits the total retries from all callers.
type RetryBudget struct {
	// Percent is the number of retries allowed per 100 original requests.
	Percent int `json:"percent,omitzero"`
	// MinPerSecond is the number of retries per second that is always allowed, across all callers.
	MinPerSecond int `json:"min_per_second,omitzero"`
}

// Limits are circuit breaker thresholds for the concurrent traffic from one host. A value of 0 uses the
// proxy's default.
type Limits struct {
	catalog.Limits
	// RequestsPerInstance defaults to half of Requests if there are several instances.
	RequestsPerInstance int `json:"requests_per_instance,omitzero"`
}

// Ejection configures outlier ejection, which stops traffic to an instance whose responses fail. An instance
// that does not accept connections is always ejected.
type Ejection struct {
	Enabled *bool `json:"enabled,omitempty"`
	// An instance is a candidate for ejection after Failures consecutive failures, or if its success rate is
	// below SuccessPercent over at least MinRequests requests in 10 seconds.
	Failures       int `json:"failures,omitzero"`
	SuccessPercent int `json:"success_percent,omitzero"`
	MinRequests    int `json:"min_requests,omitzero"`
	// Margin is how many percentage points a candidate must be below the rest of its subset.
	Margin int `json:"margin,omitzero"`
	// MaxPercent is the share of a subset that can be ejected at the same time. The last instance is never
	// ejected.
	MaxPercent int `json:"max_percent,omitzero"`
	// Backoff is the duration of the first ejection and the maximum duration.
	Backoff Range `json:"backoff,omitzero"`
}

// An Algorithm is a load balancing algorithm.
type Algorithm string

// The algorithms.
const (
	PeakEWMA     Algorithm = "peak_ewma"
	LeastRequest Algorithm = "least_request"
	RoundRobin   Algorithm = "round_robin"
	Random       Algorithm = "random"
	RingHash     Algorithm = "ring_hash"
	Maglev       Algorithm = "maglev"
)

// Hashes reports whether the algorithm needs a Key.
func (a Algorithm) Hashes() bool { return a == RingHash || a == Maglev }

// Zones controls how much traffic stays in the caller's zone.
type Zones string

// Values of Zones.
const (
	ZonesProportional Zones = "proportional" // as much as the zone's instances can take
	ZonesPrefer       Zones = "prefer"       // all traffic, while enough of the zone's instances are healthy
	ZonesOff          Zones = "off"
)

// Deadline controls how a service handles the deadlines that its callers send.
type Deadline string

// Values of Deadline. Both reject a request that arrives after its deadline.
const (
	DeadlineCheck  Deadline = "check"
	DeadlineFollow Deadline = "follow" // cancel the request at its deadline, and propagate it to the resulting calls
)

// A Range is a minimum and a maximum duration, written as "25ms..250ms".
type Range struct{ Min, Max time.Duration }

func (r Range) String() string {
	return catalog.Duration(r.Min).String() + ".." + catalog.Duration(r.Max).String()
}

// MarshalText implements encoding.TextMarshaler; it never fails.
func (r Range) MarshalText() ([]byte, error) { return []byte(r.String()), nil }

// UnmarshalText implements encoding.TextUnmarshaler.
func (r *Range) UnmarshalText(text []byte) error {
	from, to, _ := strings.Cut(string(text), "..")
	low, errLow := catalog.ParseDuration(from)
	high, errHigh := catalog.ParseDuration(to)
	if errLow != nil || errHigh != nil || low <= 0 || high < low {
		return fmt.Errorf("invalid range %q: expected two positive durations with the shorter one first, such as \"25ms..250ms\"", text)
	}
	*r = Range{low, high}
	return nil
}

// Defaults returns the settings of a service without a policy. No pointer in them is nil.
func Defaults() Settings {
	d := func(v time.Duration) *catalog.Duration { return new(catalog.Duration(v)) }
	return Settings{
		Timeouts:    Timeouts{Request: d(0), PerTry: d(0), Idle: d(0), MaxStream: d(0), Connect: d(time.Second)},
		Retry:       Retry{Attempts: 3, Backoff: Range{25 * time.Millisecond, 250 * time.Millisecond}},
		RetryBudget: RetryBudget{Percent: 20, MinPerSecond: 10},
		Ejection: Ejection{
			Enabled: new(true), Failures: 5, SuccessPercent: 80, MinRequests: 5, Margin: 20, MaxPercent: 50,
			Backoff: Range{time.Second, 5 * time.Minute},
		},
		Zones: ZonesProportional, SlowStart: d(10 * time.Second), MaxConnectionAge: d(time.Hour), Deadline: DeadlineCheck,
	}
}

// Ref returns the name of the service.
func (p ServicePolicy) Ref() catalog.Name {
	return catalog.Name{Namespace: cmp.Or(p.Namespace, catalog.DefaultNamespace), Name: p.Name}
}

// For returns the settings of one port, without defaults. Its subsets include the roles and subset rules.
func (p ServicePolicy) For(port string) Settings {
	for _, own := range p.Ports {
		if own.Name == port {
			return own.over(p.base())
		}
	}
	return p.base()
}

// WithDefaults returns the settings with unset fields taken from Defaults.
func (s Settings) WithDefaults() Settings { return s.over(Defaults()) }

// SubsetsOf returns the sorted names of the subsets that an instance with this metadata belongs to.
// It omits those that subset rules define: use Specs.Membership.
func (s Settings) SubsetsOf(meta map[string]string) []string {
	var names []string
	for name, wanted := range s.Subsets {
		member := true
		for key, value := range wanted {
			got, ok := meta[key]
			member = member && ok && got == value
		}
		if member {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	return names
}

// over returns s with unset fields taken from base.
func (s Settings) over(base Settings) Settings {
	if len(base.Subsets) > 0 {
		all := maps.Clone(base.Subsets)
		maps.Copy(all, s.Subsets)
		s.Subsets = all
	}
	inherit(&s.DefaultSubset, base.DefaultSubset)
	inheritList(&s.FailoverRules, base.FailoverRules)
	inheritList(&s.Failover, base.Failover)
	inherit(&s.Timeouts.Request, base.Timeouts.Request)
	inherit(&s.Timeouts.PerTry, base.Timeouts.PerTry)
	inherit(&s.Timeouts.Idle, base.Timeouts.Idle)
	inherit(&s.Timeouts.MaxStream, base.Timeouts.MaxStream)
	inherit(&s.Timeouts.Connect, base.Timeouts.Connect)
	inherit(&s.Retry.Attempts, base.Retry.Attempts)
	inheritList(&s.Retry.On, base.Retry.On)
	inheritList(&s.Retry.Methods, base.Retry.Methods)
	inherit(&s.Retry.Backoff, base.Retry.Backoff)
	inherit(&s.RetryBudget.Percent, base.RetryBudget.Percent)
	inherit(&s.RetryBudget.MinPerSecond, base.RetryBudget.MinPerSecond)
	inherit(&s.Limits.Connections, base.Limits.Connections)
	inherit(&s.Limits.Pending, base.Limits.Pending)
	inherit(&s.Limits.Requests, base.Limits.Requests)
	inherit(&s.Limits.RequestsPerInstance, base.Limits.RequestsPerInstance)
	inherit(&s.Ejection.Enabled, base.Ejection.Enabled)
	inherit(&s.Ejection.Failures, base.Ejection.Failures)
	inherit(&s.Ejection.SuccessPercent, base.Ejection.SuccessPercent)
	inherit(&s.Ejection.MinRequests, base.Ejection.MinRequests)
	inherit(&s.Ejection.Margin, base.Ejection.Margin)
	inherit(&s.Ejection.MaxPercent, base.Ejection.MaxPercent)
	inherit(&s.Ejection.Backoff, base.Ejection.Backoff)
	if s.Balance == "" {
		s.Balance, s.HashOn = base.Balance, base.HashOn
	}
	inherit(&s.RateLimit, base.RateLimit)
	inherit(&s.PeerFailover, base.PeerFailover)
	inherit(&s.Zones, base.Zones)
	inherit(&s.SlowStart, base.SlowStart)
	inherit(&s.MaxConnectionAge, base.MaxConnectionAge)
	inherit(&s.Deadline, base.Deadline)
	return s
}

func inherit[T comparable](v *T, base T) { *v = cmp.Or(*v, base) }

func inheritList[T any](v *[]T, base []T) {
	if len(*v) == 0 {
		*v = base
	}
}
