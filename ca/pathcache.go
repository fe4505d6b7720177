package ca

import (
	"crypto/sha256"
	"crypto/x509"
	"slices"
	"sync"
	"time"
)

// maxCachedPaths bounds a pathCache, to about 150 KiB.
const maxCachedPaths = 1024

// pathCache remembers the certification paths that package x509 has validated against one set of roots, so that a peer's next
// handshake doesn't check the same signatures again. It knows nothing about revocation. It is safe for concurrent use.
type pathCache struct {
	roots Chain

	mu sync.Mutex
	// paths holds indexes into the presented chain followed by the roots, because parsed certificates take kilobytes each.
	paths map[pathKey][]int
}

// pathKey covers every input of path validation, except for the roots and the time.
type pathKey struct {
	presented Hash
	usage     x509.ExtKeyUsage
}

func newPathKey(presented Chain, usage x509.ExtKeyUsage) pathKey {
	digest := sha256.New()
	for _, cert := range presented {
		digest.Write(cert.Raw) // DER includes its length, so the concatenation is unambiguous
	}

	return pathKey{presented: Hash(digest.Sum(nil)), usage: usage}
}

// get returns the path from a chain's leaf to a root. It returns nil if none is cached, or if any of its certificates is outside its
// validity period.
func (c *pathCache) get(presented Chain, usage x509.ExtKeyUsage, now time.Time) Chain {
	key := newPathKey(presented, usage)

	c.mu.Lock()
	indexes := c.paths[key]
	c.mu.Unlock()

	candidates := slices.Concat(presented, c.roots)

	var path Chain
	for _, index := range indexes {
		cert := candidates[index]
		if now.Before(cert.NotBefore) || now.After(cert.NotAfter) {
			return nil
		}

		path = append(path, cert)
	}

	return path
}

// add stores a validated path, which must consist of presented certificates and roots. A full cache drops an arbitrary entry.
func (c *pathCache) add(presented Chain, usage x509.ExtKeyUsage, path Chain) {
	key := newPathKey(presented, usage)
	candidates := slices.Concat(presented, c.roots)

	indexes := make([]int, len(path))
	for i, cert := range path {
		indexes[i] = slices.IndexFunc(candidates, cert.Equal)
	}

	c.mu.Lock()
	defer c.mu.Unlock()

	for old := range c.paths {
		if len(c.paths) < maxCachedPaths {
			break
		}

		delete(c.paths, old)
	}

	c.paths[key] = indexes
}
