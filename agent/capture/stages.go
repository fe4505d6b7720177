package capture

import (
	"cmp"
	"fmt"
	"net/netip"
	"reflect"
	"slices"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
)

// Stages is what adoption stages require of the kernel. It is immutable, and the zero value requires nothing.
type Stages struct {
	// Local has the stages of this host's services.
	Local map[catalog.Name]LocalStage
	// Enforced addresses are redirected for all callers, and Routed addresses for one service.
	Enforced []netip.AddrPort
	Routed   map[catalog.Name][]netip.AddrPort
	// InProxy is set while the proxy has adopted addresses, which it keeps after the kernel has stopped redirecting them.
	InProxy bool
	// Dialed has the addresses of this host's services whose adoptions set preserve_dialed_address.
	Dialed map[catalog.Name][]catalog.AdoptedAddress
	// Localhost are redirected in the host's network, if their ports are closed.
	Localhost []LocalhostPort
}

// LocalStage is the stage of a service on this host.
type LocalStage struct {
	Stage     catalog.Stage `json:"stage"`
	OpenPorts []string      `json:"open_ports,omitempty"`
}

// AdoptablePort is a port that root has accepted.
type AdoptablePort struct {
	// Instance is the source.Key of its instance.
	Instance string `json:"instance"`
	Name     string `json:"name"`
	// Stage is StageClosed only if direct connections are refused. It is empty without an adoption.
	Stage catalog.Stage `json:"stage,omitempty"`
	// Guarded is set if Stage would be StageClosed, but the instance's address is absent. See Rules.Guarded.
	Guarded bool `json:"guarded,omitzero"`
	// Excluded explains why this host can't close the port.
	Excluded string `json:"excluded,omitempty"`
}

// closes reports whether a stage requires closing a port.
func (s Stages) closes(def catalog.Definition, port catalog.DefinitionPort) bool {
	local := s.Local[def.Ref()]

	return def.Adoptable && local.Stage == catalog.StageClosed && !slices.Contains(local.OpenPorts, port.Name)
}

// addEnforced adds the enforced addresses to the ones that nodes list.
func (d *derivation) addEnforced() {
	if len(d.Stages.Enforced) > 0 {
		all := slices.Concat(d.Instances, d.Stages.Enforced)
		slices.SortFunc(all, netip.AddrPort.Compare)
		d.Instances = slices.Compact(all)
	}
}

// addRouted gives each network the routed addresses of its callers.
func (d *derivation) addRouted() {
	excluded := func(address netip.AddrPort) bool { return d.excluded[address.Port()] != "" }

	for _, r := range d.networks {
		for _, caller := range slices.Concat(r.Callers, r.Refused) {
			addresses := slices.DeleteFunc(slices.Clone(d.Stages.Routed[caller.Service]), excluded)
			if len(addresses) == 0 {
				continue
			}

			if r.Routed == nil {
				r.Routed = map[catalog.Name][]netip.AddrPort{}
			}

			r.Routed[caller.Service] = addresses
		}
	}
}

// adopt applies a service's stage to the ports of an instance that root has accepted. Call it after protect.
func (d *derivation) adopt(s source.Service, at location) {
	if !s.Definition.Adoptable {
		return
	}

	def, host := s.Definition.WithDefaults(), d.networks[""]

	for _, port := range def.Ports {
		adoptable := AdoptablePort{Instance: source.Key(def), Name: port.Name, Excluded: d.excluded[port.Port]}

		// Callers are redirected only while the port has a stage, so it must have one wherever the address is.
		if adoptable.Excluded == "" && at.presence != remote {
			adoptable.Stage = d.Stages.Local[def.Ref()].Stage
		}

		if adoptable.Stage == catalog.StageClosed && !d.closePort(s, port, at) {
			adoptable.Stage = catalog.StageEnforced
		}

		if adoptable.Stage == catalog.StageClosed && at.presence != present {
			adoptable.Stage, adoptable.Guarded = catalog.StageEnforced, true
		}

		if at.presence == unseen || at.presence == remote {
			adoptable.Excluded = cmp.Or(adoptable.Excluded, at.absence(s))
		}

		host.Adoptable = append(host.Adoptable, adoptable)
	}
}

// closePort protects a port of a closed service, unless it must stay open. It reports whether it did.
func (d *derivation) closePort(s source.Service, port catalog.DefinitionPort, at location) bool {
	name := s.Definition.Ref()
	if !d.Stages.closes(s.Definition, port) {
		return false
	}

	if other, ok := d.openNeighbor(s, port); ok && at.presence != unseen {
		d.problem(name, "port %d of %s is not closed: %s (%s) uses the same port number, and is not closed",
			port.Port, name.Short(), other.Definition.Ref().Short(), other.Origin)

		return false
	}

	closed := Protected{Service: name, Transport: transportOf(port), Port: port.Port}

	r := d.network(s.Network)
	if at.presence == present { // closing ends a permissive period
		r.Protected = slices.DeleteFunc(r.Protected, func(p Protected) bool {
			return p.Service == name && p.counter() == closed.counter()
		})
	}

	r.block(closed, at)

	if closed.Transport == "tcp" && at.presence != unseen {
		r.Closed = append(r.Closed, port.Port)
	}

	return true
}

// openNeighbor returns a service file whose port would be closed along with this one, because the rules match only the number.
// Other sources don't count, since their authors must not be able to reopen a port.
func (d *derivation) openNeighbor(s source.Service, port catalog.DefinitionPort) (source.Service, bool) {
	for _, i := range d.unprotected[port.Port] {
		other := d.Services.Services[i]
		if !other.Lasting || other.Definition.External != "" || other.Network.Name() != s.Network.Name() {
			continue
		}

		for _, shared := range other.Definition.WithDefaults().Ports {
			if shared.Port == port.Port && shared.Protocol.SameTransport(port.Protocol) && !d.Stages.closes(other.Definition, shared) {
				return other, true
			}
		}
	}

	return source.Service{}, false
}

// Redirects reports whether a caller's new connections to an instance's real address are captured.
func (r Rules) Redirects(c Caller, to netip.AddrPort) bool {
	listed := slices.Contains(r.Instances, to) || slices.Contains(r.Routed[c.Service], to)

	return listed && !within(r.untouched(), to.Addr()) || c.Port != 0 && slices.Contains(r.localhostFor(c), to)
}

// destinations writes the rules that apply a verdict to new connections from the matching sockets to the addresses.
func (s *script) destinations(match string, addresses []netip.AddrPort, verdict string) {
	s.endpoints(match, "daddr . tcp dport", addresses, opens+" "+verdict)
}

// endpoints writes a rule for each address family, which looks up key, an address and a port, among addresses.
func (s *script) endpoints(match, key string, addresses []netip.AddrPort, verdict string) {
	element := func(a netip.AddrPort) any { return fmt.Sprint(a.Addr(), " . ", a.Port()) }

	for _, via := range s.Via() {
		own := slices.DeleteFunc(slices.Clone(addresses), func(a netip.AddrPort) bool { return a.Addr().Is4() != via.Is4() })
		s.rule("%s%s %s %s %s", match, ip(via), key, set(own, element), verdict)
	}
}

// routedChain writes the chain for the addresses that only some callers redirect. As in streams, the first matching caller decides.
func (s *script) routedChain() {
	if len(s.Routed) == 0 {
		return
	}

	s.chain("routed", "", func() {
		for _, c := range s.Callers {
			s.destinations(s.match(c.Match), s.Routed[c.Service], "goto streams")
			s.rule("%sreturn", s.match(c.Match))
		}

		for _, c := range s.Refused {
			s.destinations(s.match(c.Match), s.Routed[c.Service], "goto streams")
		}
	})
}

func (s *script) jumpToRouted() {
	var all []netip.AddrPort
	for _, addresses := range s.Routed {
		all = append(all, addresses...)
	}

	s.destinations("", all, "jump routed")
}

// closeReversed refuses the direct connections to closed ports that are older than connection tracking. If the server sent the
// first tracked packet, the client's packets count as replies.
func (s *script) closeReversed() {
	s.rule("tcp dport %s ct direction reply goto refuse", list(s.Closed))
}

// InEffect is the part of the kernel's rules that concerns adoption stages. It is immutable.
type InEffect struct {
	// Stages is zero until this process has loaded the rules. Until then, Ports are the previous process's.
	Stages Stages
	Ports  []AdoptablePort
}

// Port returns the state of an instance's port, or the zero value if it isn't adoptable or capture is off.
func (e InEffect) Port(def catalog.Definition, name string) AdoptablePort {
	key := source.Key(def)

	for _, port := range e.Ports {
		if port.Instance == key && port.Name == name {
			return port
		}
	}

	return AdoptablePort{}
}

// InEffect returns the stages that the kernel enforces. It does not block.
func (m *Manager) InEffect() InEffect { return *m.inEffect.Load() }

// InEffectChanged returns a channel that is closed when InEffect changes.
func (m *Manager) InEffectChanged() <-chan struct{} { return m.inEffectChanged.Next() }

// showStages publishes InEffect. mu must be held.
func (m *Manager) showStages() {
	before, next := m.inEffect.Load(), &InEffect{}
	w, host := m.wanted.Load(), m.loaded.Load()

	if w != nil && host != nil {
		next.Ports = host.Adoptable

		if m.hasLoaded(w) {
			next.Stages = w.stages
		} else if before != nil {
			next.Stages = before.Stages
		}
	}

	if !reflect.DeepEqual(before, next) {
		m.inEffect.Store(next)
		m.inEffectChanged.Announce()
	}
}

// hasLoaded reports whether the kernel has the wanted rules. A container that rejects them is reported as a problem instead.
func (m *Manager) hasLoaded(w *wanted) bool {
	for name, rules := range w.networks {
		n := m.networks[name]
		if n != nil && n.err != nil && !rules.host() {
			continue
		}

		if n == nil || !n.current || n.rules != rules {
			return false
		}
	}

	return true
}
