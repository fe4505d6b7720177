package feed

import "github.com/meshd/meshd/proxy/internal/floating"

// floatingFile lists the adopted addresses that the proxy has seen an instance hold.
const floatingFile = "floating"

// FloatingStore returns the store for what a proxy has learned about floating addresses.
func FloatingStore(cache *DiskCache) floating.Store { return floatingStore{cache} }

type floatingStore struct{ cache *DiskCache }

// Load implements floating.Store.
func (s floatingStore) Load() ([]floating.Record, error) {
	return load[floating.Record](s.cache, floatingFile)
}

// Save implements floating.Store. It returns once the records are on disk.
func (s floatingStore) Save(records []floating.Record) error {
	return save(s.cache, floatingFile, records)
}
