//go:build fault

package store

// Test builds have smaller transactions, so that they can run on Consul 1.8.7, the version that CI can install.
// The startup probe and every batch size derive from these limits. See limits.go.
const (
	MaxExternalOps = 64
	MaxKeys        = 56
)
