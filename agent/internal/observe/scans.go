package observe

import (
	"net/netip"
	"slices"
	"time"

	"github.com/hashicorp/golang-lru/v2/simplelru"
)

const (
	// A caller is scanning a host once it has tried scanPorts ports without success, with pauses of less than scanWindow.
	scanPorts    = 5
	scanWindow   = time.Minute
	maxScanPorts = 32

	// healthCheckProbes unused connections in a row are a health check, if they are at least minProbeInterval and at most
	// liveWindow apart.
	healthCheckProbes = 3
	minProbeInterval  = 900 * time.Millisecond
	// A load balancer with several stopped backends on one host looks like a small scan, so its checks of a live one need a longer series.
	suspectHealthCheckProbes = 10
)

// scanDetector distinguishes port scans from TCP health checks, whose individual connections look the same. A scan tries many
// ports, or doesn't come back soon.
type scanDetector struct {
	// misses is keyed by a call without its port.
	misses *simplelru.LRU[call, missedPorts]
	probes *simplelru.LRU[call, probeSeries]
}

// missedPorts are the latest ports of one host that haven't accepted a caller's connection.
type missedPorts struct {
	ports []uint16
	last  time.Time
}

type probeSeries struct {
	count int
	last  time.Time
}

func (c call) withoutPort() call {
	c.Destination = netip.AddrPortFrom(c.Destination.Addr(), 0)
	return c
}

// addMiss records a connection that the port hasn't accepted, or not yet.
func (d *scanDetector) addMiss(c call, at time.Time) {
	missed, _ := d.misses.Get(c.withoutPort())
	if at.Sub(missed.last) > scanWindow {
		missed.ports = nil
	}

	if slices.Contains(missed.ports, c.Destination.Port()) {
		return
	}

	if len(missed.ports) == maxScanPorts {
		missed.ports = slices.Delete(missed.ports, 0, 1)
	}

	missed.ports = append(missed.ports, c.Destination.Port())
	missed.last = at
	d.misses.Add(c.withoutPort(), missed)
}

// removeMiss undoes addMiss.
func (d *scanDetector) removeMiss(c call) {
	missed, ok := d.misses.Get(c.withoutPort())
	if ok {
		missed.ports = slices.DeleteFunc(missed.ports, func(port uint16) bool { return port == c.Destination.Port() })
		d.misses.Add(c.withoutPort(), missed)
	}
}

// isScanning reports whether a call's caller is scanning its destination's host.
func (d *scanDetector) isScanning(c call, now time.Time) bool {
	missed, _ := d.misses.Get(c.withoutPort())
	return len(missed.ports) >= scanPorts && now.Sub(missed.last) <= scanWindow
}

// addProbe records a connection that was accepted but not used, and reports whether it belongs to a health check.
func (d *scanDetector) addProbe(c call, at time.Time) bool {
	needed := healthCheckProbes

	if d.isScanning(c, at) {
		needed = suspectHealthCheckProbes

		if missed, _ := d.misses.Get(c.withoutPort()); len(missed.ports) >= maxScanPorts-1 { // removeMiss has removed this port
			d.probes.Remove(c)
			return false
		}
	}

	series, _ := d.probes.Get(c)

	pause := at.Sub(series.last)
	if pause < minProbeInterval {
		return false
	}
	if pause > liveWindow {
		series.count = 0
	}

	series.count++
	series.last = at
	d.probes.Add(c, series)

	return series.count >= needed
}
