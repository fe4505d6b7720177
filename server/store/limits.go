//go:build !fault

package store

const (
	// MaxExternalOps is how many operations etcd and Consul allow in a transaction by default.
	MaxExternalOps = 128
	// MaxKeys is how many keys a Txn may check, write, or both. It leaves room for the keys that an engine adds.
	// A key that is checked and written counts once, because etcd counts comparisons separately, and Consul has cas
	// and delete-cas.
	MaxKeys = 64
)
