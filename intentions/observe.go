package intentions

import (
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"slices"
	"strings"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
)

// A Mode specifies whether an intention is enforced or only observed. The zero value means ModeEnforce.
type Mode string

// The modes.
const (
	ModeEnforce Mode = "enforce"
	// ModeObserve means that the intention doesn't affect decisions. Proxies count the requests whose outcome it would change.
	ModeObserve Mode = "observe"
)

// A Trial is a proposed change to an enforced intention, which is observed but not enforced. It replaces all
// four of the corresponding fields.
type Trial struct {
	Action Action    `json:"action,omitempty" keyword:"lower"`
	Rules  []Rule    `json:"rules,omitempty"`
	Ports  []string  `json:"ports,omitempty"`
	JWT    *JWTMatch `json:"jwt,omitempty"`
}

// with returns the intention after a trial is enforced. That ends any temporary access, which would otherwise override a new deny.
func (i Intention) with(t Trial) Intention {
	i.Action, i.Rules, i.Ports, i.JWT = t.Action, t.Rules, t.Ports, t.JWT
	i.Observe, i.Temporary = nil, nil
	return i
}

// Enforced returns the enforced part of the intention, and reports whether there is one.
func (i Intention) Enforced() (Intention, bool) {
	decides := i.Mode != ModeObserve
	i.Mode, i.Observe = "", nil
	return i, decides
}

// Observed returns the observed part as an intention in ModeObserve, and reports whether there is one.
func (i Intention) Observed() (Intention, bool) {
	if i.Observe != nil {
		i = i.with(*i.Observe)
		i.Mode = ModeObserve
	}
	return i, i.Mode == ModeObserve
}

func (i Intention) validateObserve(p *catalog.Problems, fresh bool) {
	switch {
	case i.Mode != "" && i.Mode != ModeEnforce && i.Mode != ModeObserve:
		p.Add("mode", "unknown mode %q: use \"observe\", or omit the field to enforce the intention", i.Mode)
	case i.Observe == nil:
	case i.Mode == ModeObserve:
		p.Add("observe", "previews a change to an enforced intention, so it cannot be combined with mode = \"observe\": remove one of them")
	default:
		var trial catalog.Problems
		i.with(*i.Observe).validateTerms(&trial, fresh)
		p.Under("observe", trial.Err())
	}
}

// An Observation reports that a request would get the opposite decision if everything in observe mode were
// enforced. The zero value means that the decision would not change.
type Observation struct {
	// Would is what would happen to the request.
	Would Action `json:"would"`
	// Intention is the key of the observed intention, as text. It is empty if the request was allowed
	// only because its namespace is in observe mode.
	Intention string `json:"intention,omitempty"`
	// Reason is the reason for the decision that would be made.
	Reason Reason `json:"reason,omitempty"`
	// Version is the result of Policy.Version for the source.
	Version string `json:"version,omitempty"`
}

// Observes reports whether Observe can return a nonzero Observation.
func (p *Policy) Observes() bool { return p != nil && p.shadow != nil }

// Observe compares the decision made for a request with the one that would be made if all observed intentions were enforced. A
// request that was allowed only because its namespace is in observe mode always counts as a denial, because that mode expires
// whether or not anything is enforced. Observe allocates no more than Decide.
func (p *Policy) Observe(r Request, made Decision) Observation {
	if !p.Observes() {
		return Observation{}
	}
	chain := deciding(p.shadow.chain(r.Source))
	if by := slices.IndexFunc(chain, (*entry).observed); by >= 0 {
		if would := p.shadow.Decide(r); would.Allowed != made.Allowed {
			by = max(by, slices.IndexFunc(chain, func(e *entry) bool { return e.observed() && e.key == would.Key }))
			o := Observation{Would: Deny, Intention: chain[by].name, Reason: would.Reason, Version: p.Version(r.Source)}
			if would.Allowed {
				o.Would = Allow
			}
			return o
		}
	}
	if made.Reason == ReasonObserved {
		return Observation{Would: Deny, Reason: ReasonNoIntention, Version: p.Version(r.Source)}
	}
	return Observation{}
}

// AllEnforced returns the policy that would apply if everything in observe mode were enforced.
func (p *Policy) AllEnforced() *Policy {
	if p.Observes() {
		return p.shadow
	}
	return p
}

func (e *entry) observed() bool { return e.spec.Mode == ModeObserve }

// deciding returns the entries of a chain that decide now or will decide after others expire.
func deciding(chain []*entry) []*entry {
	n := slices.IndexFunc(chain, func(e *entry) bool { return e.expires.IsZero() })
	if n < 0 {
		return chain
	}
	rank := chain[n].rank
	for n < len(chain) && chain[n].rank == rank {
		n++
	}
	return chain[:n]
}

// Version identifies the content of the intentions that apply to a source, including observed ones. Observations with a
// different version are outdated. Version returns "" if the policy observes nothing.
func (p *Policy) Version(source spiffe.ID) string {
	if !p.Observes() {
		return ""
	}
	// The shadow policy has every key, so sources that share a chain there also share their enforced chain.
	chain := p.shadow.chain(source)
	if len(chain) == 0 {
		return "none"
	}
	if known, ok := p.versions.Load(&chain[0]); ok {
		version, _ := known.(string)
		return version
	}
	var texts []string
	for _, i := range p.about(source) {
		text, _ := json.Marshal(i) // can't fail: the intention was validated
		texts = append(texts, string(text))
	}
	slices.Sort(texts)
	sum := sha256.Sum256([]byte(strings.Join(texts, "\n")))
	version := hex.EncodeToString(sum[:5])
	p.versions.Store(&chain[0], version)
	return version
}

// about returns the intentions that apply to a source, without their reasons.
func (p *Policy) about(source spiffe.ID) (all []Intention) {
	for _, e := range merge(deciding(p.chain(source)), deciding(p.shadow.chain(source))) {
		i := e.spec
		i.Source, i.Destination, i.Reason = e.key.SourceString(), e.key.DestinationString(), ""
		all = append(all, i)
	}
	return all
}

// An Excerpt is the part of a policy that applies to one source.
type Excerpt struct {
	Intentions []Intention `json:"intentions"`
	Facts      Facts       `json:"facts,omitzero"`
}

// Hopes returns the excerpt that a denied caller's proxy needs to count the calls that an observed intention would allow, since
// those calls never reach the destination. It returns nil if there can be no such calls.
func (p *Policy) Hopes(source spiffe.ID) *Excerpt {
	if !p.Observes() || !p.shadow.MayAllow(source) {
		return nil
	}
	x := &Excerpt{Intentions: p.about(source), Facts: Facts{Labels: map[string][]string{}, Issuers: map[string]Issuer{}}}
	for _, i := range x.Intentions {
		if label, ok := strings.CutPrefix(i.Source, LabelPrefix); ok {
			x.Facts.Labels[label] = []string{source.Namespace + "/" + source.Name}
		}
		for _, name := range i.Providers() {
			x.Facts.Issuers[name] = p.facts.Issuers[name]
		}
	}
	return x
}
