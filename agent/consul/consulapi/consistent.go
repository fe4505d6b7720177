package consulapi

import (
	"bytes"
	"context"
	"encoding/json"
	"reflect"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/catalogpb"
	"github.com/meshd/meshd/server/client"
)

// barrierRetry is how long catchUp waits before it asks again. A restore can make a barrier's position unreachable.
const barrierRetry = time.Second

// catchUpWithHost is like catchUp, but also covers the changes that this agent has acknowledged and not yet sent. Consul sends
// them before it responds, but here only the clients that ask for consistency wait.
func (m *mirror) catchUpWithHost(ctx context.Context, name catalog.Name) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	if m.who.host.Flush(ctx) != nil {
		return errNoServer
	}

	return m.catchUp(ctx, name)
}

// catchUp waits until the mirror reflects every change that was made before the call. With a server of release 0.7.0,
// that covers only the instances of the given service, or all instances if name is zero.
func (m *mirror) catchUp(ctx context.Context, name catalog.Name) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	for {
		passed, err := m.barrier(ctx, name)
		if err != nil {
			return err
		}

		for again := time.After(barrierRetry); again != nil; {
			updated := m.updated.Next()
			if passed() {
				return nil
			}

			select {
			case <-updated:
			case <-again:
				again = nil
			case <-m.ended:
				return m.cause()
			case <-ctx.Done():
				return errNoServer
			}
		}
	}
}

// barrier returns a function that reports whether the mirror has caught up. A watch is silent while nothing that its
// token can read changes, so only the server knows which position the mirror must reach.
func (m *mirror) barrier(ctx context.Context, name catalog.Name) (passed func() bool, err error) {
	connection, _ := m.who.host.View.Connection()
	if connection == nil {
		return nil, errNoServer
	}

	request := &catalogpb.BarrierRequest{Token: m.who.token.Reveal()}

	commit, err := catalogpb.NewCatalogClient(connection.Conn).Barrier(ctx, request)
	if err == nil {
		return func() bool { return m.reached(positionOf(commit)) }, nil
	}

	if status.Code(err) != codes.Unimplemented {
		return nil, errNoServer
	}

	// A server of release 0.7.0 can only list the instances for comparison.
	servers, err := m.who.client()
	if err != nil {
		return nil, err
	}

	list, err := servers.List(ctx, client.KindInstance, client.Selection{Prefix: name.Name})
	if err != nil && client.CodeOf(err) != client.CodePermission {
		return nil, err
	}

	return func() bool { return m.reached(list.Position) || m.hasExactly(list.Items, name.Name) }, nil
}

func positionOf(commit *catalogpb.Commit) catalog.Position {
	return catalog.Position{Generation: commit.GetGeneration(), Revision: commit.GetRevision()}
}

func (m *mirror) reached(position catalog.Position) bool {
	m.mu.RLock()
	defer m.mu.RUnlock()

	return m.position.Generation == position.Generation && m.position.Revision >= position.Revision
}

// hasExactly reports whether items are the mirror's instances of the services with a prefix.
func (m *mirror) hasExactly(items []client.Item, prefix string) bool {
	m.mu.RLock()
	defer m.mu.RUnlock()

	count := 0

	for _, i := range m.instances {
		if strings.HasPrefix(i.Service, prefix) {
			count++
		}
	}

	return count == len(items) && !slices.ContainsFunc(items, func(item client.Item) bool { return !m.instances[item.Name].matchesListed(item) })
}

// matchesListed is like is, but ignores ejections, which watches don't track and Consul clients don't see.
func (i *instance) matchesListed(item client.Item) bool {
	if i.is(item) {
		return true
	}

	var listed client.InstanceStatus
	if i == nil || !bytes.Equal(i.item.Spec, item.Spec) || json.Unmarshal(item.Status, &listed) != nil {
		return false
	}

	listed.Ejected = i.status.Ejected

	return reflect.DeepEqual(listed, i.status)
}
