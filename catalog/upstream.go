package catalog

import ()

// An Upstream is a service that the application calls: mesh-proxy listens on
// the local address and port, and carries what arrives there to the service.
type Upstream struct {
	// Service is "service" (in DefaultNamespace) or "namespace/service".
	Service string `json:"service"`
	// Port is the name of the service's port; its default port when empty.
	Port string `json:"port,omitempty"`
	// LocalPort and LocalSocket exclude each other.
	LocalPort uint16 `json:"local_port,omitzero"`
	// LocalAddress is an IP address; DefaultAddress when empty.
	LocalAddress string `json:"local_address,omitempty"`
	// LocalSocket is the absolute path of a unix socket.
	LocalSocket string `json:"local_socket,omitempty"`
	// LocalSocketMode is its mode, see ParseSocketMode.
	LocalSocketMode string `json:"local_socket_mode,omitempty"`
	Limits          Limits `json:"limits,omitzero"`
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
	lower := func(a, b int) int {
		if a == 0 || b == 0 {
			return max(a, b)
		}
		return min(a, b)
	}
	return Limits{lower(l.Connections, o.Connections), lower(l.Pending, o.Pending), lower(l.Requests, o.Requests)}
}

// Ref returns the name of the service that is called; the zero Name when
// Service is malformed, which Validate reports.
func (u Upstream) Ref() Name {
	n, _ := ParseName(u.Service)
	return n
}

// Validate reports every problem of the upstream; see FieldErrors.
func (u Upstream) Validate() error {
	var p Problems
	if _, err := ParseName(u.Service); err != nil {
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
	p.address("local_address", u.LocalAddress)
	p.Under("limits", u.Limits.Validate())
	return p.Err()
}
