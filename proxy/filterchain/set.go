// Package filterchain runs the filters defined by package filter, and isolates the proxy from their errors and panics.
package filterchain

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"runtime/debug"
	"slices"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy/filter"
)

// logPause is the minimum interval between log lines about one filter's failures.
const logPause = time.Second

// Check validates the filter types that are built into a proxy.
func Check(types []filter.Type) error {
	seen := map[string]bool{}
	for _, t := range types {
		switch err := catalog.CheckLabel(t.Name); {
		case err != nil:
			return fmt.Errorf("invalid filter name: %w", err)
		case seen[t.Name]:
			return fmt.Errorf("two filters are named %q: rename one", t.Name)
		case t.NewHTTP == nil && t.NewTCP == nil:
			return fmt.Errorf("filter %s has neither NewHTTP nor NewTCP", t.Name)
		}
		seen[t.Name] = true
	}
	return nil
}

// A Set holds the filters of the active plan. It is not safe for concurrent use.
type Set struct {
	types    map[string]filter.Type
	log      *slog.Logger
	failures *prometheus.CounterVec
	ready    *prometheus.GaugeVec

	inForce, next map[instanceKey]*instance
}

type instanceKey struct {
	service      catalog.Name
	name, config string
}

// instance is a filter with one config, for one service.
type instance struct {
	instanceKey
	http filter.HTTP
	tcp  filter.TCP
	stop context.CancelFunc
	// unsupported tells the caller why the filter is unavailable; cause is the version for the log.
	unsupported, cause string

	log      *slog.Logger
	logged   atomic.Int64 // time of the last log line, in Unix nanoseconds
	failures *prometheus.CounterVec
}

// NewSet returns an empty set. types must have passed Check.
func NewSet(types []filter.Type, log *slog.Logger, r prometheus.Registerer) *Set {
	s := &Set{
		types: map[string]filter.Type{}, log: log, next: map[instanceKey]*instance{},
		failures: promauto.With(r).NewCounterVec(
			prometheus.CounterOpts{Name: "mesh_filter_failures_total", Help: "Errors and panics in filters."}, []string{"destination", "filter", "cause"}),
		ready: promauto.With(r).NewGaugeVec(
			prometheus.GaugeOpts{Name: "mesh_filter_ready", Help: "Whether the proxy has a filter that a service requires (1) or not (0)."}, []string{"destination", "filter"}),
	}
	for _, t := range types {
		s.types[t.Name] = t
	}
	return s
}

// Chain returns one port's filters for the next plan. It reuses the active plan's filters if they are unchanged.
func (s *Set) Chain(service catalog.Name, specs []traffic.Filter) (c Chain) {
	for _, spec := range specs {
		key := instanceKey{service, spec.Name, fmt.Sprintf("%q", spec.Config)}
		if s.next[key] == nil {
			s.next[key] = s.obtain(key, spec.Config)
		}
		c = append(c, s.next[key])
	}
	return c
}

// Failures returns the counter of filter failures, so that the series of removed services can be deleted.
func (s *Set) Failures() *prometheus.CounterVec { return s.failures }

// Commit activates the next plan, and stops the filters that none of its chains use.
func (s *Set) Commit() {
	for key, f := range s.inForce {
		if s.next[key] != f {
			f.stop()
			s.ready.DeleteLabelValues(key.service.String(), key.name)
		}
	}
	s.inForce, s.next = s.next, map[instanceKey]*instance{}
	ready := map[[2]string]float64{}
	for key, f := range s.inForce {
		labels := [2]string{key.service.String(), key.name}
		if _, known := ready[labels]; f.unsupported != "" { // with several configs, any failure wins
			ready[labels] = 0
		} else if !known {
			ready[labels] = 1
		}
	}
	for labels, value := range ready {
		s.ready.WithLabelValues(labels[:]...).Set(value)
	}
}

func (s *Set) obtain(key instanceKey, config map[string]string) *instance {
	before := s.inForce[key]
	if before != nil && before.unsupported == "" {
		return before
	}
	ctx, stop := context.WithCancel(context.Background())
	log := s.log.With(slog.String("filter", key.name), slog.String("service", key.service.String()))
	f := &instance{instanceKey: key, stop: stop, failures: s.failures, log: log}
	if t, ok := s.types[key.name]; !ok {
		f.unsupported = "this mesh-proxy was built without the filter " + key.name
		f.cause = f.unsupported
	} else if err := protect(func() error { return f.create(ctx, t, config) }); err != nil {
		f.unsupported, f.cause = "the filter "+key.name+" failed to start; see the proxy's log", err.Error()
		stop()
	}
	if f.unsupported != "" && (before == nil || before.cause != f.cause) {
		f.log.Error("filter is missing; rejecting the traffic that requires it", slog.String("cause", f.cause))
	}
	return f
}

func (f *instance) create(ctx context.Context, t filter.Type, config map[string]string) (err error) {
	setup := func() filter.Setup { return filter.Setup{Service: f.service, Config: maps.Clone(config), Log: f.log} }
	if t.NewHTTP != nil {
		f.http, err = t.NewHTTP(ctx, setup())
	}
	if t.NewTCP != nil && err == nil {
		f.tcp, err = t.NewTCP(ctx, setup())
	}
	return err
}

// A Chain is the ordered list of filters on a port. It is immutable.
type Chain []*instance

// LackForHTTP returns the reason that the chain can't handle HTTP requests, or "" if it can.
func (c Chain) LackForHTTP() string {
	return c.unsupported("HTTP", func(f *instance) bool { return f.http != nil })
}

// LackForTCP returns the reason that the chain can't handle TCP sessions, or "" if it can.
func (c Chain) LackForTCP() string {
	return c.unsupported("TCP", func(f *instance) bool { return f.tcp != nil })
}

func (c Chain) unsupported(protocol string, takes func(*instance) bool) string {
	for _, f := range c {
		if f.unsupported != "" {
			return f.unsupported
		}
		if !takes(f) {
			return "the filter " + f.name + " does not support " + protocol
		}
	}
	return ""
}

// Within reports whether every filter in c is also in other, by name.
func (c Chain) Within(other Chain) bool {
	for _, f := range c {
		if !slices.ContainsFunc(other, func(o *instance) bool { return o.name == f.name }) {
			return false
		}
	}
	return true
}

// panicError is a panic recovered from a filter.
type panicError struct {
	text  string
	stack []byte
}

func (e *panicError) Error() string { return "panic: " + e.text }

// protect runs filter code and converts a panic to an error.
func protect(run func() error) (err error) {
	defer func() {
		if v := recover(); v != nil {
			err = &panicError{fmt.Sprint(v), debug.Stack()}
		}
	}()
	return run()
}

// A Failure is a filter error or panic that has already been counted and logged.
type Failure struct{ Filter string }

// Error names the filter without revealing the cause.
func (e *Failure) Error() string { return "the filter " + e.Filter + " failed" }

// classifyError converts a filter's error to a *filter.Refusal or a *Failure. Errors caused only by the request ending are not counted.
func (f *instance) classifyError(ctx context.Context, err error) (classified error) {
	classified = &Failure{f.name}
	var panicked *panicError
	err = protect(func() error { // the error's methods are filter code too, and may panic
		if refusal, ok := errors.AsType[*filter.Refusal](err); ok {
			classified = new(*refusal)
		} else if earlier, ok := errors.AsType[*Failure](err); ok {
			classified = earlier
		} else if _, ofPeer := errors.AsType[*sourceError](err); errors.As(err, &panicked) || !ofPeer && ctx.Err() == nil {
			return errors.New(err.Error())
		}
		return nil
	})
	if err == nil {
		return classified
	}
	cause, attrs := "error", []slog.Attr{slog.String("error", err.Error())}
	if panicked != nil || errors.As(err, &panicked) {
		cause, attrs = "panic", append(attrs, slog.String("stack", string(panicked.stack)))
	}
	f.failures.WithLabelValues(f.service.String(), f.name, cause).Inc()
	if now, last := time.Now().UnixNano(), f.logged.Load(); now-last > int64(logPause) && f.logged.CompareAndSwap(last, now) {
		f.log.LogAttrs(ctx, slog.LevelError, "filter failed", attrs...)
	}
	return classified
}
