package traffic

import (
	"cmp"
	"encoding/json"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
)

const (
	maxVersionKeys = 4
	maxGuards      = 8
	minStep        = 0.01
	maxStepTime    = 7 * 24 * time.Hour
)

// A Rollout is a canary release. It shifts a service's traffic to a new version in steps, and rolls back if a
// guard fails. The servers run the rollout and publish its progress to callers as a Shift.
type Rollout struct {
	// Namespace is catalog.DefaultNamespace when empty.
	Namespace string `json:"namespace,omitempty"`
	// Name is the name of the service.
	Name string `json:"name"`
	// To is the new version. Changing it starts a new rollout.
	To Version `json:"to"`
	// From is the old version. It defaults to the versions that are receiving traffic when the rollout starts.
	From Version `json:"from,omitempty"`
	// Steps are the new version's traffic percentages. They must increase and end at 100.
	Steps []float64 `json:"steps,omitempty"`
	// Every is how long each step is monitored.
	Every catalog.Duration `json:"every,omitzero"`
	// Guards are thresholds in the format that ParseGuard accepts.
	Guards []string `json:"guards,omitempty"`
	// AllowTCP accepts that, for TCP and UDP traffic, the guards see only failed connections. Without it, a rollout that
	// can't see failed requests is rejected or rolled back.
	AllowTCP bool `json:"allow_tcp,omitzero"`
	// MinRequests is the number of attempts that the new version must receive in each step.
	MinRequests int `json:"min_requests,omitzero"`
	// ReadyWithin is how long the first step waits for a healthy instance of the new version.
	ReadyWithin catalog.Duration `json:"ready_within,omitzero"`
	// Sticky keeps requests with the same key on the same version, unless their rule has its own key.
	Sticky Key `json:"sticky,omitzero"`
	// Except lists the route's rules that the rollout does not affect.
	Except []string `json:"except,omitempty"`
}

// Ref returns the name of the service.
func (r Rollout) Ref() catalog.Name {
	return catalog.Name{Namespace: cmp.Or(r.Namespace, catalog.DefaultNamespace), Name: r.Name}
}

// WithDefaults returns a copy with all defaults filled in.
func (r Rollout) WithDefaults() Rollout {
	r.Namespace = r.Ref().Namespace
	inheritList(&r.Steps, []float64{1, 5, 25, 100})
	inherit(&r.Every, catalog.Duration(10*time.Minute))
	inheritList(&r.Guards, []string{"errors<1%"})
	inherit(&r.MinRequests, 50)
	inherit(&r.ReadyWithin, catalog.Duration(15*time.Minute))
	return r
}

// Validate checks the spec in isolation and reports every problem; see catalog.FieldErrors.
func (r Rollout) Validate() error {
	var c checker
	c.spec(r.Namespace, r.Name, r)
	c.version("to", r.To)
	c.version("from", r.From)
	if len(r.To) == 0 {
		c.Add("to", "missing: specify the metadata of the new instances, such as { version = \"v2\" }")
	} else if len(r.From) > 0 && r.To.Has(r.From) {
		c.Add("from", "matches the new version: specify the old version, or omit the field")
	}
	c.steps(r.Steps)
	c.stepTime("every", r.Every)
	c.stepTime("ready_within", r.ReadyWithin)
	c.atMost("guards", len(r.Guards), maxGuards)
	for i, text := range r.Guards {
		g, err := ParseGuard(text)
		c.Under(index("guards", i), err)
		if g.Factor > 0 && len(r.Steps) == 1 {
			c.Add(index("guards", i), "uses the old version as its baseline, but that version would receive no traffic: add a step below 100")
		}
	}
	c.between("min_requests", r.MinRequests, 1, maxCount)
	c.stickyKey("sticky", r.Sticky)
	c.atMost("except", len(r.Except), maxList)
	for i, name := range r.Except {
		c.Under(index("except", i), catalog.CheckLabel(name))
	}
	return c.Err()
}

// ValidateJSON rejects values that appear to mean "none" but decode as the default.
func (Rollout) ValidateJSON(raw []byte) error {
	var c checker
	var written map[string]json.RawMessage
	c.Under("", json.Unmarshal(raw, &written))
	for _, field := range []string{"steps", "every", "guards", "min_requests", "ready_within"} {
		text := strings.Join(strings.Fields(string(written[field])), "")
		if d, err := catalog.ParseDuration(strings.Trim(text, `"`)); text == "[]" || err == nil && d == 0 {
			c.Add(field, "cannot be %s: set a value, or omit the field to use the default", text)
		}
	}
	return c.Err()
}

func (c *checker) version(at string, v Version) {
	c.atMost(at, len(v), maxVersionKeys)
	c.Under(at, catalog.CheckMeta(v))
	for _, key := range slices.Sorted(maps.Keys(v)) {
		if v[key] == "" {
			c.Add(at+"."+key, "is empty: specify the metadata value of the instances")
		}
	}
}

func (c *checker) steps(steps []float64) {
	c.atMost("steps", len(steps), maxList)
	for i, step := range steps {
		switch within := step >= minStep && step <= 100; {
		case !within:
			c.Add(index("steps", i), "%v is out of range: must be a percentage between %v and 100", step, minStep)
		case i > 0 && step <= steps[i-1]:
			c.Add(index("steps", i), "%v follows %v, but steps must increase: each step is the new version's total share of traffic", step, steps[i-1])
		case i == len(steps)-1 && step != 100:
			c.Add("steps", "the last step is %v, but must be 100: to stay at a lower share, pause the rollout", step)
		}
	}
}

func (c *checker) stepTime(at string, d catalog.Duration) {
	if d != 0 && (d.Std() < time.Second || d.Std() > maxStepTime) {
		c.Add(at, "%s is out of range: must be between \"1s\" and \"7d\"", d)
	}
}

// A Version selects instances by their metadata. An empty value matches instances that lack the key.
type Version map[string]string

// Has reports whether an instance with this metadata belongs to the version.
func (v Version) Has(meta map[string]string) bool {
	for key, value := range v {
		if meta[key] != value {
			return false
		}
	}
	return true
}

// Fits reports whether an instance of the version can be in a subset.
func (v Version) Fits(subset map[string]string) bool {
	for key, value := range v {
		if wanted, named := subset[key]; named && wanted != value {
			return false
		}
	}
	return true
}

// Equal reports whether both name the same instances.
func (v Version) Equal(o Version) bool { return maps.Equal(v, o) }

// String returns "version=v2".
func (v Version) String() string {
	var pairs []string
	for _, key := range slices.Sorted(maps.Keys(v)) {
		pairs = append(pairs, key+"="+cmp.Or(v[key], "(none)"))
	}
	return strings.Join(pairs, ",")
}
