package liveness

import (
	"context"
	"maps"
	"time"

	"github.com/meshd/meshd/proxy/dial"
)

const (
	// probeTimeout allows for one lost SYN on a long path.
	probeTimeout = 1500 * time.Millisecond
	// probeLifetime is how long the result of a probe is used.
	probeLifetime = 5 * time.Second
)

// reachability is the result of a probe.
type reachability int

const (
	probing reachability = iota
	reachable
	unreachable
)

// hostProbe is one attempt to connect to a host. Monitor.mu guards it.
type hostProbe struct {
	result  reachability
	expires time.Time
}

func (p *hostProbe) expired() bool { return p.result != probing && time.Now().After(p.expires) }

// Connect reports whether an IP address and port accept a TCP connection. It is the usual argument of NewMonitor.
func Connect(address string) bool {
	dialer := dial.Dialer{Timeout: probeTimeout}

	conn, err := dialer.TCP(context.Background(), address)
	if err != nil {
		return false
	}

	_ = conn.Close()

	return true
}

// probe returns a recent result for address, or starts connecting in the background. All links to the address share one attempt.
func (m *Monitor) probe(address string) reachability {
	if address == "" {
		return unreachable
	}

	m.mu.Lock()
	defer m.mu.Unlock()

	recent := m.probes[address]
	if recent != nil && !recent.expired() {
		return recent.result
	}

	maps.DeleteFunc(m.probes, func(_ string, p *hostProbe) bool { return p.expired() })

	attempt := &hostProbe{}
	m.probes[address] = attempt
	m.tasks.Go(func() {
		result := unreachable
		if m.connect(address) {
			result = reachable
		}

		m.mu.Lock()
		defer m.mu.Unlock()

		*attempt = hostProbe{result: result, expires: time.Now().Add(probeLifetime)}
	})

	return probing
}
