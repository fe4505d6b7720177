package catalog

import (
	"strings"
	"time"
)

// An Upstream is a service that the application calls. The proxy listens on a local port or socket, and
// forwards the traffic that it receives there to the service.
type Upstream struct {
	// Service is "service" (in DefaultNamespace) or "namespace/service". For a service in a peer mesh, it is
	// prefixed with the peer's name and a colon.
	Service string `json:"service"`
	// Port is the name of the service's port; its default port when empty.
	Port string `json:"port,omitempty"`
	// Subset limits the calls to one subset or role of the service's policy. Instance limits them to one instance; see
	// Instance.SelectedBy. They are mutually exclusive, and either one bypasses the service's route and failover.
	Subset   string `json:"subset,omitempty"`
	Instance string `json:"instance,omitempty"`
	// Protocol is the protocol of the local port: ProtocolTCP (the default) or ProtocolUDP.
	Protocol Protocol `json:"protocol,omitempty" keyword:"lower"`
	// LocalPort and LocalSocket are mutually exclusive.
	LocalPort uint16 `json:"local_port,omitzero"`
	// LocalAddress is an IP address; DefaultAddress when empty.
	LocalAddress string `json:"local_address,omitempty"`
	// LocalSocket is the absolute path of a unix socket.
	LocalSocket string `json:"local_socket,omitempty"`
	// LocalSocketMode is the socket's file mode. See ParseSocketMode.
	LocalSocketMode string `json:"local_socket_mode,omitempty"`
	Limits          Limits `json:"limits,omitzero"`
	// Timeouts and Retry can tighten the service's policy and route. The lower value applies.
	Timeouts Timeouts `json:"timeouts,omitzero"`
	Retry    Retry    `json:"retry,omitzero"`
}

// Timeouts limit how long a caller waits. A value of 0 means no limit.
type Timeouts struct {
	// Request covers all attempts, until the response ends or starts streaming.
	Request Duration `json:"request,omitzero"`
	// PerTry covers one attempt, until its response starts.
	PerTry Duration `json:"per_try,omitzero"`
	// Idle is how long a request can go without data in either direction.
	Idle Duration `json:"idle,omitzero"`
	// MaxStream covers the entire request, including a streaming response.
	MaxStream Duration `json:"max_stream,omitzero"`
	// Connect covers establishing one connection.
	Connect Duration `json:"connect,omitzero"`
}

// Validate reports every problem with the timeouts; see FieldErrors.
func (t Timeouts) Validate() error {
	var p Problems
	p.Timeout("request", t.Request)
	p.Timeout("per_try", t.PerTry)
	p.Timeout("idle", t.Idle)
	p.Timeout("max_stream", t.MaxStream)
	p.Timeout("connect", t.Connect)
	return p.Err()
}

// Timeout validates the duration d at path, which may be 0.
func (p *Problems) Timeout(path string, d Duration) {
	if d != 0 && (d.Std() < time.Millisecond || d.Std() > 365*24*time.Hour) {
		p.Add(path, "%s is out of range: must be between 1ms and 365d, or \"0s\" to disable it", d)
	}
}

// Lower returns the lower of each timeout in t and o, ignoring unset values.
func (t Timeouts) Lower(o Timeouts) Timeouts {
	return Timeouts{
		lower(t.Request, o.Request), lower(t.PerTry, o.PerTry), lower(t.Idle, o.Idle), lower(t.MaxStream, o.MaxStream), lower(t.Connect, o.Connect),
	}
}

// Retry limits how many times a caller's request can reach an application.
type Retry struct {
	// Attempts includes the first attempt. 0 means no limit.
	Attempts int `json:"attempts,omitzero"`
}

const maxAttempts = 10

// Validate checks that Attempts is in range; see FieldErrors.
func (r Retry) Validate() error {
	var p Problems
	if r.Attempts < 0 || r.Attempts > maxAttempts {
		p.Add("attempts", "%d is out of range: must be between 1 (no retries) and %d", r.Attempts, maxAttempts)
	}
	return p.Err()
}

// Lower returns the lower of the limits in r and o, ignoring an unset one.
func (r Retry) Lower(o Retry) Retry { return Retry{lower(r.Attempts, o.Attempts)} }

// lower returns the lower of two limits, where 0 means no limit.
func lower[T int | Duration](a, b T) T {
	if a == 0 || b == 0 {
		return max(a, b)
	}
	return min(a, b)
}

// Limits are circuit breaker thresholds for the concurrent traffic from one host to one service port. A value
// of 0 uses the proxy's default.
type Limits struct {
	// Connections limits TCP connections. An HTTP request counts as one while it is in flight.
	Connections int `json:"connections,omitzero"`
	// Pending limits the connections that are still being established.
	Pending int `json:"pending,omitzero"`
	// Requests limits the HTTP requests in flight.
	Requests int `json:"requests,omitzero"`
}

// maxLimit is the highest value of a limit.
const maxLimit = 1_000_000

// Validate reports every problem with the limits; see FieldErrors.
func (l Limits) Validate() error {
	var p Problems
	for _, one := range []struct {
		field string
		value int
	}{{"connections", l.Connections}, {"pending", l.Pending}, {"requests", l.Requests}} {
		if one.value < 0 || one.value > maxLimit {
			p.Add(one.field, "%d is out of range: must be between 1 and %d; to block all traffic, use an intention", one.value, maxLimit)
		}
	}
	return p.Err()
}

// Lower returns the lower of each limit in l and o, ignoring unset values.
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

// Peer returns the peer mesh that the service is in, or "" for this mesh.
func (u Upstream) Peer() string {
	peer, _ := CutPeer(u.Service)
	return peer
}

func (u Upstream) validateSelection(p *Problems) {
	switch node, id, qualified := strings.Cut(u.Instance, "/"); {
	case u.Subset != "" && u.Instance != "":
		p.Add("instance", "cannot be combined with subset: select either a subset or one instance")
	case u.Subset != "":
		p.label("subset", u.Subset)
	case u.Instance == "":
	case u.Peer() != "":
		p.Add("instance", "is not supported for a service in a peer mesh: select a subset instead")
	case qualified:
		p.label("instance", node)
		p.instanceID("instance", id)
	default:
		p.instanceID("instance", u.Instance)
	}
}

// Validate reports every problem with the upstream; see FieldErrors.
func (u Upstream) Validate() error {
	var p Problems
	_, service := CutPeer(u.Service)
	if _, err := ParseName(service); err != nil {
		p.Add("service", "%v; expected \"service\" or \"namespace/service\"", err)
	}
	if u.Port != "" {
		p.label("port", u.Port)
	}
	u.validateSelection(&p)
	switch {
	case u.LocalSocket == "" && u.LocalSocketMode != "":
		p.Add("local_socket_mode", "has no effect without local_socket: remove it")
	case u.LocalSocket != "" && (u.LocalPort != 0 || u.LocalAddress != ""):
		p.Add("local_socket", "cannot be combined with local_port or local_address: use either a socket or a port")
	case u.LocalSocket != "":
		p.Under("local_socket", CheckSocketPath(u.LocalSocket))
		_, err := ParseSocketMode(u.LocalSocketMode)
		p.Under("local_socket_mode", err)
	case u.LocalPort == 0:
		p.Add("local_port", "missing: specify the local port (1 to 65535) that the application uses to reach this service, or set local_socket")
	}
	if u.Protocol != "" && !u.Protocol.Opaque() {
		p.Add("protocol", "unsupported protocol %q: must be tcp or udp; the upstream service declares its own application protocol", u.Protocol)
	} else if u.Protocol == ProtocolUDP && u.LocalSocket != "" {
		p.Add("local_socket", "does not support UDP: use local_port instead")
	}
	p.address("local_address", u.LocalAddress)
	p.Under("limits", u.Limits.Validate())
	p.Under("timeouts", u.Timeouts.Validate())
	p.Under("retry", u.Retry.Validate())
	return p.Err()
}
