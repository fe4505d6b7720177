package agents

import (
	"context"
	"fmt"
	"strings"
	"sync"

	"github.com/meshd/meshd/agent/view"
)

// An Instance is a service on a host, as Register registers it.
type Instance struct{ Node, Service, ID string }

// Instances returns a host's instances, except the one of Common.
func (m *Mesh) Instances(host int) []Instance {
	var all []Instance
	for _, service := range m.local(host) {
		all = append(all, Instance{node(host), service.Name, instanceID(service.Name, host)})
	}

	return all
}

// SimulateProxies makes each agent report every snapshot as applied, until ctx is done.
func (f *Fleet) SimulateProxies(ctx context.Context) {
	var group sync.WaitGroup
	defer group.Wait()

	for _, host := range f.members {
		group.Go(func() {
			host.awaitSnapshot(ctx, func(s *view.Snapshot) bool {
				host.view.ReportApplied(view.Applied{Proxy: "proxy", Position: s.Position(), Confirmation: s.Confirmation()})
				return false
			})
		})
	}
}

// Redeploy replaces a host's last instance with one whose ID includes the serial number, which must be positive.
// It is safe for concurrent use.
func (m *Mesh) Redeploy(ctx context.Context, f *Fleet, host, serial int) error {
	return m.register(ctx, f, host, serial)
}

// AwaitIntention waits until every host has an intention from source for each of its services.
func (m *Mesh) AwaitIntention(ctx context.Context, f *Fleet, source string) error {
	for i, host := range f.members {
		for _, service := range m.local(i) {
			arrived := host.awaitSnapshot(ctx, func(s *view.Snapshot) bool {
				for key := range s.Unsorted(view.Intentions(service)) {
					if strings.Contains(key, source) {
						return true
					}
				}
				return false
			})
			if !arrived {
				return fmt.Errorf("%w: node %s lacks the intention from %s to %s", ErrIncomplete, node(i), source, service)
			}
		}
	}

	return nil
}
