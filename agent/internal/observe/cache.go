package observe

// cacheGeneration is the number of recent keys that a cache is sure to keep. It holds at most twice as many.
const cacheGeneration = 8192

// cache is a bounded map that forgets its oldest entries. The zero value is empty.
type cache[K comparable, V any] struct {
	recent, older map[K]V
}

func (c *cache[K, V]) get(key K) (V, bool) {
	value, ok := c.recent[key]
	if !ok {
		value, ok = c.older[key]
	}

	return value, ok
}

func (c *cache[K, V]) put(key K, value V) {
	if c.recent == nil || len(c.recent) >= cacheGeneration {
		c.older, c.recent = c.recent, map[K]V{}
	}

	c.recent[key] = value
}

func (c *cache[K, V]) remove(key K) {
	delete(c.recent, key)
	delete(c.older, key)
}
