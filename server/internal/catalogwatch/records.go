package catalogwatch

import (
	"bytes"
	"crypto/sha256"
	"encoding/json"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/catalogpb"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/resource"
	"github.com/meshd/meshd/server/state"
)

// A catalogRecord is an encoded resource, or its deletion. It is immutable, and all watches share it.
type catalogRecord struct {
	// permission is what a token needs to see the record.
	permission acl.Request
	encoded    []byte
	sum        catalogpb.Sum
	bucket     uint32
}

// A catalogTable holds the current records of one kind.
type catalogTable struct {
	kind     resource.Collection
	follower resource.Follower
	buckets  [catalogpb.Buckets]map[string]catalogRecord // by item name
}

func newCatalogTables(countCallers func(catalog.Name) int) []*catalogTable {
	var tables []*catalogTable

	for _, kind := range resource.CatalogCollections(countCallers) {
		table := &catalogTable{kind: kind, follower: kind.Follow(resource.Selection{})}
		for number := range table.buckets {
			table.buckets[number] = map[string]catalogRecord{}
		}

		tables = append(tables, table)
	}

	return tables
}

// rescan compares every resource with its record, and returns the records that changed.
func (t *catalogTable) rescan(s *state.Snapshot) []catalogRecord {
	puts := t.follower.Reset(s)

	exists := make(map[string]bool, len(puts))
	for _, item := range puts {
		exists[item.Name] = true
	}

	var deletes []client.Item

	for _, bucket := range &t.buckets {
		for name, record := range bucket {
			if !exists[name] {
				var item client.Item

				_ = json.Unmarshal(record.encoded, &item) // this table encoded it
				deletes = append(deletes, item)
			}
		}
	}

	return t.apply(puts, deletes)
}

// apply updates the table, and returns the records that changed.
func (t *catalogTable) apply(puts, deletes []client.Item) []catalogRecord {
	var changed []catalogRecord

	for _, item := range deletes {
		record, exists := t.buckets[catalogpb.BucketOf(item.Name)][item.Name]
		if !exists {
			continue
		}

		delete(t.buckets[record.bucket], item.Name)

		record.encoded = encodeCompact(map[string]any{"kind": item.Kind, "name": item.Name, "ref": item.Ref})
		changed = append(changed, record)
	}

	for _, item := range puts {
		permission, err := t.kind.ScopeOf(item.Ref)
		if err != nil {
			continue // without a scope, no token can be authorized to see it
		}

		permission.Verb = acl.Read
		permission.Resource = resource.ACLResource(item.Kind)

		encoded := encodeCompact(trimForDiscovery(item))
		record := catalogRecord{
			permission: permission,
			encoded:    encoded,
			sum:        sha256.Sum256(encoded),
			bucket:     catalogpb.BucketOf(item.Name),
		}

		if record.sum != t.buckets[record.bucket][item.Name].sum {
			t.buckets[record.bucket][item.Name] = record
			changed = append(changed, record)
		}
	}

	return changed
}

// trimForDiscovery drops the fields that agents don't read, so that changes to those fields aren't sent.
func trimForDiscovery(item client.Item) client.Item {
	item.Revision = 0

	switch item.Kind {
	case client.KindNode:
		var spec catalog.Node
		var status client.NodeStatus

		if json.Unmarshal(item.Spec, &spec) == nil && json.Unmarshal(item.Status, &status) == nil {
			item.Spec = encodeCompact(catalog.Node{Name: spec.Name, Labels: spec.Labels, Services: spec.Services})
			item.Status = encodeCompact(client.NodeStatus{
				NodeStatus: catalog.NodeStatus{Address: status.Address, ShutDown: status.ShutDown},
				Drain:      status.Drain,
				State:      status.State,
			})
		}
	case client.KindService:
		var spec catalog.Service

		_ = json.Unmarshal(item.Spec, &spec) // on error, it has no default port
		port, _ := spec.Port("")
		item.Spec = encodeCompact(catalogpb.ServiceSpec{DefaultPort: port.Name})
	default:
	}

	return item
}

// encodeCompact encodes a value as the HTTP API does, because agents compare watched and listed items byte for byte.
func encodeCompact(value any) []byte {
	var buffer bytes.Buffer

	encoder := json.NewEncoder(&buffer)
	encoder.SetEscapeHTML(false)
	_ = encoder.Encode(value) // our own types and valid JSON always encode

	return bytes.TrimSpace(buffer.Bytes())
}
