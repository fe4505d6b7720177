package consulapi

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	jsonv2 "encoding/json/v2"
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/meshd/meshd/internal/catalogpb"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/server/client"
)

// singlePass has the rules of json.Unmarshal, without its separate scan for syntax errors.
var singlePass = jsonv2.JoinOptions(json.DefaultOptionsV1(), json.ReportErrorsWithLegacySemantics(false))

// decode is like json.Unmarshal, but may have changed value when it fails.
func decode(data []byte, value any) error { return jsonv2.Unmarshal(data, value, singlePass) }

// run keeps the mirror up to date over the agent's connection, until ctx is done or the token is rejected.
func (m *mirror) run(ctx context.Context) {
	backoff := retry.Backoff{Min: 100 * time.Millisecond, Max: 4 * time.Second, Jitter: retry.Spread}

	for ctx.Err() == nil {
		started := time.Now()

		connection, reconnected := m.who.host.View.Connection()
		if connection != nil {
			m.followServer(ctx, connection.Conn, reconnected)
		} else {
			m.mark(errNoServer)
		}

		if time.Since(started) > time.Minute {
			backoff.Reset()
		}

		select {
		case <-ctx.Done():
		case <-reconnected:
		case <-time.After(backoff.Next()):
		}
	}
}

// followServer watches one server until the watch fails or the agent's connection changes.
func (m *mirror) followServer(ctx context.Context, conn grpc.ClientConnInterface, reconnected <-chan struct{}) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	go func() {
		select {
		case <-reconnected:
			cancel()
		case <-ctx.Done():
		}
	}()

	err := m.receive(ctx, conn)
	if errors.Is(err, errToken) {
		m.who.invalidate()
		m.stop(errToken)

		return
	}

	m.mark(err)
}

// receive applies the batches of one stream. It always returns an error.
func (m *mirror) receive(ctx context.Context, conn grpc.ClientConnInterface) error {
	request := &catalogpb.WatchRequest{Token: m.who.token.Reveal(), Digests: m.inventory.digests()}

	stream, err := catalogpb.NewCatalogClient(conn).Watch(ctx, request)
	if err != nil {
		return watchError(err)
	}

	defer m.who.unchangedSince.Store(nil)

	var parts []*catalogpb.Update

	for {
		update, err := stream.Recv()
		if err != nil {
			return watchError(err)
		}

		if update.GetTokenRejected() {
			return errToken
		}

		parts = append(parts, update)

		commit := update.GetCommit()
		if commit == nil {
			continue
		}

		if commit.GetTokenChanged() {
			m.who.unchangedSince.Store(new(time.Now()))
		}

		items, sums, err := decodeItems(parts...)
		if err != nil {
			return err
		}

		parts = nil

		if commit.GetFull() || m.inventory == nil {
			m.inventory = new(inventory)
		}

		deletions := m.inventory.clearBuckets(commit.GetReplacedBuckets())
		for i, item := range items {
			m.inventory.record(item, sums[i])
		}

		m.commit(slices.Insert(items, 0, deletions...), commit)
		m.mark(nil)
	}
}

// decodeItems returns the items of a batch, and the hash of each.
func decodeItems(parts ...*catalogpb.Update) ([]client.Item, []catalogpb.Sum, error) {
	var count int
	for _, part := range parts {
		count += len(part.GetItems())
	}

	items, sums := make([]client.Item, count), make([]catalogpb.Sum, 0, count)

	for _, part := range parts {
		for _, encoded := range part.GetItems() {
			if err := decode(encoded, &items[len(sums)]); err != nil {
				return nil, nil, fmt.Errorf("decode a catalog update: %w", err)
			}

			sums = append(sums, sha256.Sum256(encoded))
		}
	}

	return items, sums, nil
}

func watchError(err error) error {
	if status.Code(err) == codes.ResourceExhausted {
		return fmt.Errorf("watch the catalog: %w", err)
	}

	return errNoServer // a rejected node says nothing about the token
}

// commit applies a batch. A later item replaces an earlier one with the same name.
func (m *mirror) commit(items []client.Item, commit *catalogpb.Commit) {
	instances := batch{reset: commit.GetFull(), items: make(map[string]client.Item, len(items)), position: positionOf(commit)}
	nodes := batch{reset: commit.GetFull(), items: map[string]client.Item{}}

	var services []client.Item

	for at, item := range items {
		switch item.Kind {
		case client.KindInstance:
			if !instances.reset && len(commit.GetReplacedBuckets()) == 0 && item.Spec == nil && instances.items[item.Name].Spec != nil {
				// recordRemoval needs the instance's last status, so apply that first.
				m.commit(items[:at], &catalogpb.Commit{})
				m.commit(items[at:], commit)

				return
			}

			instances.items[item.Name] = item
		case client.KindNode:
			nodes.items[item.Name] = item
		case client.KindService:
			services = append(services, item)
		default:
		}
	}

	fresh := decodeInstances(instances)

	m.mu.Lock()
	defer m.mu.Unlock()

	m.selectPorts(services, instances, fresh)
	m.storeNodes(nodes)
	m.storeInstances(fresh, instances)
}

// selectPorts records the default ports of changed services, adds those services' instances to fresh, and sets
// the port of every fresh instance. It requires m.mu.
func (m *mirror) selectPorts(services []client.Item, instances batch, fresh map[string]*instance) {
	if instances.reset {
		clear(m.defaultPorts)
	}

	for _, item := range services {
		name := serviceOf(item)
		delete(m.defaultPorts, name)

		var spec catalogpb.ServiceSpec
		if json.Unmarshal(item.Spec, &spec) == nil {
			m.defaultPorts[name] = spec.DefaultPort
		}

		if instances.reset {
			continue
		}

		// A new default port also affects the instances that didn't change.
		for _, listed := range m.members(connectTopic(name)) {
			key := listed.item.Name
			if _, ok := instances.items[key]; !ok && m.instances[key] != nil {
				fresh[key] = new(*m.instances[key])
			}
		}
	}

	for _, i := range fresh {
		defaultPort, readable := m.defaultPorts[i.Ref()]

		switch {
		case len(i.Ports) == 0:
		case readable:
			i.selectPort(defaultPort)
		default:
			i.port = i.Ports[0]
		}
	}
}
