package catalog

import "time"

// An Upstream is a service that the application calls: mesh-proxy listens on
// the local address and port, and carries what arrives there to the service.
type Upstream struct {
	// Service is "service" (in DefaultNamespace) or "namespace/service". That of a peer
	// has "peer:" before it.
	Service string `json:"service"`
	// Port is the name of the service's port; its default port when empty.
	Port string `json:"port,omitempty"`
	// Protocol is that of the local port: ProtocolUDP, or ProtocolTCP when empty.
	Protocol Protocol `json:"protocol,omitempty"`
	// LocalPort and LocalSocket exclude each other.
	LocalPort uint16 `json:"local_port,omitzero"`
	// LocalAddress is an IP address; DefaultAddress when empty.
	LocalAddress string `json:"local_address,omitempty"`
	// LocalSocket is the absolute path of a unix socket.
	LocalSocket string `json:"local_socket,omitempty"`
	// LocalSocketMode is its mode, see ParseSocketMode.
	LocalSocketMode string `json:"local_socket_mode,omitempty"`
	Limits          Limits `json:"limits,omitzero"`
	// Timeouts and Retry tighten what the service's policy and route say: the lower value counts.
	Timeouts Timeouts `json:"timeouts,omitzero"`
	Retry    Retry    `json:"retry,omitzero"`
}

// Timeouts bound how long a caller waits. 0 is no bound.
type Timeouts struct {
	// Request covers all tries, until the response ends or begins to stream.
	Request Duration `json:"request,omitzero"`
	// PerTry covers one try, until its response begins.
	PerTry Duration `json:"per_try,omitzero"`
	// Idle is how long a request may go without a byte in either direction.
	Idle Duration `json:"idle,omitzero"`
	// MaxStream covers a request to its very end, even if it streams.
	MaxStream Duration `json:"max_stream,omitzero"`
	// Connect covers making one connection.
	Connect Duration `json:"connect,omitzero"`
}

// Validate reports every problem of the timeouts; see FieldErrors.
func (t Timeouts) Validate() error {
	var p Problems
	p.Timeout("request", t.Request)
	p.Timeout("per_try", t.PerTry)
	p.Timeout("idle", t.Idle)
	p.Timeout("max_stream", t.MaxStream)
	p.Timeout("connect", t.Connect)
	return p.Err()
}

// Timeout records a problem of the duration d at path, which may be 0.
func (p *Problems) Timeout(path string, d Duration) {
	if d != 0 && (d.Std() < time.Millisecond || d.Std() > 365*24*time.Hour) {
		p.Add(path, "%s: write 1ms to 365d, or \"0s\" for none", d)
	}
}

// Lower returns the lower one of each timeout that t and o set.
func (t Timeouts) Lower(o Timeouts) Timeouts {
	return Timeouts{
		lower(t.Request, o.Request), lower(t.PerTry, o.PerTry), lower(t.Idle, o.Idle), lower(t.MaxStream, o.MaxStream), lower(t.Connect, o.Connect),
	}
}

// Retry bounds how often a caller's request reaches an application.
type Retry struct {
	// Attempts counts the first try too. 0 is no bound.
	Attempts int `json:"attempts,omitzero"`
}

const maxAttempts = 10

// Validate reports the problem of the bound; see FieldErrors.
func (r Retry) Validate() error {
	var p Problems
	if r.Attempts < 0 || r.Attempts > maxAttempts {
		p.Add("attempts", "%d: write 1 (no retry) to %d", r.Attempts, maxAttempts)
	}
	return p.Err()
}

// Lower returns the lower bound that r and o set.
func (r Retry) Lower(o Retry) Retry { return Retry{lower(r.Attempts, o.Attempts)} }

// lower returns the lower of two bounds, of which 0 is none.
func lower[T int | Duration](a, b T) T {
	if a == 0 || b == 0 {
		return max(a, b)
	}
	return min(a, b)
}

// Limits bound what one host sends to one port of a service at a time. 0 is the
// proxy's default.
type Limits struct {
	// Connections are TCP sessions. An HTTP request counts as one while it runs.
	Connections int `json:"connections,omitzero"`
	// Pending are connections that are being made.
	Pending int `json:"pending,omitzero"`
	// Requests are HTTP requests under way.
	Requests int `json:"requests,omitzero"`
}

// maxLimit is the highest value of a limit.
const maxLimit = 1_000_000

// Validate reports every problem of the limits; see FieldErrors.
func (l Limits) Validate() error {
	var p Problems
	for _, one := range []struct {
		field string
		value int
	}{{"connections", l.Connections}, {"pending", l.Pending}, {"requests", l.Requests}} {
		if one.value < 0 || one.value > maxLimit {
			p.Add(one.field, "%d: write 1 to %d; who shall send nothing gets no intention", one.value, maxLimit)
		}
	}
	return p.Err()
}

// Lower returns the lower one of each limit that l and o set.
func (l Limits) Lower(o Limits) Limits {
	return Limits{lower(l.Connections, o.Connections), lower(l.Pending, o.Pending), lower(l.Requests, o.Requests)}
}

// Ref returns the name of the service that is called; the zero Name when
// Service is malformed, which Validate reports.
func (u Upstream) Ref() Name {
	_, service := CutPeer(u.Service)
	n, _ := ParseName(service)
	return n
}

// Peer returns the peer that has the service, "" for this mesh.
func (u Upstream) Peer() string {
	peer, _ := CutPeer(u.Service)
	return peer
}

// Validate reports every problem of the upstream; see FieldErrors.
func (u Upstream) Validate() error {
	var p Problems
	_, service := CutPeer(u.Service)
	if _, err := ParseName(service); err != nil {
		p.Add("service", "%v; write \"service\" or \"namespace/service\"", err)
	}
	if u.Port != "" {
		p.label("port", u.Port)
	}
	switch {
	case u.LocalSocket == "" && u.LocalSocketMode != "":
		p.Add("local_socket_mode", "has no effect without local_socket: remove it")
	case u.LocalSocket != "" && (u.LocalPort != 0 || u.LocalAddress != ""):
		p.Add("local_socket", "excludes local_port and local_address: write one or the other")
	case u.LocalSocket != "":
		p.Under("local_socket", CheckSocketPath(u.LocalSocket))
		_, err := ParseSocketMode(u.LocalSocketMode)
		p.Under("local_socket_mode", err)
	case u.LocalPort == 0:
		p.Add("local_port", "missing: write the local port on which the application reaches this service, 1 to 65535, or a local_socket")
	}
	if u.Protocol != "" && !u.Protocol.Opaque() {
		p.Add("protocol", "%q: write tcp or udp; the service itself says what it speaks over TCP", u.Protocol)
	} else if u.Protocol == ProtocolUDP && u.LocalSocket != "" {
		p.Add("local_socket", "takes no datagrams: write a local_port")
	}
	p.address("local_address", u.LocalAddress)
	p.Under("limits", u.Limits.Validate())
	p.Under("timeouts", u.Timeouts.Validate())
	p.Under("retry", u.Retry.Validate())
	return p.Err()
}
