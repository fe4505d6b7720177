package tracing

import (
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
)

const (
	// MaxSeries bounds the kinds of call that are measured apart. See Call.Overflow.
	MaxSeries = 5000
	// maxMethods bounds the methods of gRPC that a service can have. A proxy can't know which are valid.
	maxMethods = 200
	// maxIdle is after how many collections without a request a series is forgotten.
	maxIdle = 120
)

// Bounds are the upper ends of the buckets that the conventions advise for HTTP and RPC.
var Bounds = [...]time.Duration{5e6, 10e6, 25e6, 50e6, 75e6, 100e6, 250e6, 500e6, 750e6, 1e9, 2.5e9, 5e9, 7.5e9, 10e9}

// Bucket returns the index of the bucket for a duration.
func Bucket(d time.Duration) (i int) {
	for i < len(Bounds) && d > Bounds[i] {
		i++
	}
	return i
}

// Durations is a histogram of calls.
type Durations struct {
	Call
	Counts [len(Bounds) + 1]uint64 `json:"counts"`
	// Sum is in seconds.
	Sum float64 `json:"sum"`
}

// Meter measures requests. The zero value is ready, and safe for concurrent use.
type Meter struct {
	mu      sync.RWMutex
	series  map[Call]*series
	methods map[spiffe.ID]map[string]string // by destination; the value is the key, in memory that lasts
}

type series struct {
	call   Call
	idle   atomic.Int32
	micros atomic.Int64 // nanoseconds would overflow with many long streams
	counts [len(Bounds) + 1]atomic.Uint64
}

// Recent is the series that a connection has used last. Its next request is mostly of the same kind, and then takes no lock.
type Recent struct{ series atomic.Pointer[series] }

// Observe counts a request. It may replace a Method of gRPC, and keeps no reference to it; served says that the destination knows that method.
// Only the first request of a kind allocates.
func (m *Meter) Observe(recent *Recent, c *Call, served bool, d time.Duration) {
	s := recent.series.Load()
	if c.GRPC && (s == nil || s.call.Method != c.Method) { // before the comparison, so that calls of Other find their series, too
		c.Method, _ = m.Method(c.Destination, c.Method, served)
	}
	if s == nil || s.idle.Load() >= maxIdle || s.call != *c {
		s = m.find(*c, served)
		recent.series.Store(s)
	}
	s.micros.Add((d + time.Microsecond/2).Microseconds())
	s.counts[Bucket(d)].Add(1)
}

func (m *Meter) find(c Call, served bool) *series {
	if c.GRPC {
		c.Method, _ = m.Method(c.Destination, c.Method, served)
	}
	m.mu.RLock()
	s := m.series[c]
	if s == nil && len(m.series) >= MaxSeries {
		c = c.Overflow()
		s = m.series[c]
	}
	if s != nil && s.idle.Load() > 0 {
		s.idle.Store(0) // under the lock, so that collect doesn't forget it before it is counted
	}
	m.mu.RUnlock()
	if s != nil {
		return s
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.series == nil {
		m.series = map[Call]*series{}
	}
	if m.series[c] == nil {
		m.series[c] = &series{call: c}
	}
	return m.series[c]
}

// Method returns a lasting copy of the name of a method of gRPC, or Other. A method becomes known once it was served, so that a scan
// can't use up the room. plausible says that it is known, or still can be.
func (m *Meter) Method(of spiffe.ID, name string, served bool) (method string, plausible bool) {
	if len(name) > MaxName || strings.Count(name, "/") != 1 {
		return Other, false
	}
	m.mu.RLock()
	methods := m.methods[of]
	method, room := methods[name], len(methods) < maxMethods
	m.mu.RUnlock()
	if method != "" {
		return method, true
	}
	if !room || !served {
		return Other, room
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.methods == nil || len(m.methods) > MaxSeries { // most of these services are long gone
		m.methods = map[spiffe.ID]map[string]string{}
	}
	if m.methods[of] == nil {
		m.methods[of] = map[string]string{}
	}
	method = strings.Clone(name)
	m.methods[of][method] = method
	return method, true
}

// collect returns what was counted since its last call.
func (m *Meter) collect() (all []Durations) {
	var unused []*series
	m.mu.RLock()
	for _, s := range m.series {
		d, count := Durations{Call: s.call}, uint64(0)
		for i := range s.counts {
			d.Counts[i] = s.counts[i].Swap(0)
			count += d.Counts[i]
		}
		if count > 0 {
			d.Sum = float64(s.micros.Swap(0)) / 1e6
			all = append(all, d)
			s.idle.Store(0)
		} else if s.idle.Add(1) > maxIdle { // one collection after Observe has stopped to trust it
			unused = append(unused, s)
		}
	}
	m.mu.RUnlock()
	for _, s := range unused {
		m.mu.Lock()
		if s.idle.Load() > maxIdle {
			delete(m.series, s.call)
		}
		m.mu.Unlock()
	}
	return all
}
