package api_test

import (
	"context"

	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

// standInKeys stands in for the keyring, which package server tests with real servers.
type standInKeys struct{}

// Status implements api.Keys.
func (standInKeys) Status(context.Context, *state.Snapshot) client.ClusterKeys {
	return client.ClusterKeys{Keys: []client.ClusterKey{}, Servers: []client.ServerKeys{}}
}

// Rotate implements api.Keys.
func (k standInKeys) Rotate(ctx context.Context, _ client.RotateKeyRequest) (client.ClusterKeys, error) {
	return k.Status(ctx, nil), nil
}
