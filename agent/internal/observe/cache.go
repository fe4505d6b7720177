package observe

import "github.com/hashicorp/golang-lru/v2/simplelru"

// cacheSize is the number of recently used keys that a cache keeps.
const cacheSize = 8192

func newCache[K comparable, V any]() *simplelru.LRU[K, V] {
	cache, _ := simplelru.NewLRU[K, V](cacheSize, nil) // it fails only if the size isn't positive
	return cache
}
