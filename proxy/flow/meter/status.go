package meter

// Limits on the additional counters that keep status codes apart. They have their own budget, so that a variety of status codes
// never makes path templates less precise.
const (
	maxVariants      = 15
	maxEdgeVariants  = 256
	maxProxyVariants = 2048
)

// WithStatus returns the counter for one status code of c's outcome. The code must belong to the outcome's class. The first code uses c
// itself. If there is no room for another counter, c counts several codes, and reports only their class.
func (c *Counter) WithStatus(status uint16) *Counter {
	if c.status.Load() == uint32(status) || c.status.CompareAndSwap(0, uint32(status)) {
		return c
	}

	if variant := c.variant(status); variant != nil {
		return variant
	}

	if c.mixed.Load() {
		return c
	}

	return c.addVariant(status)
}

func (c *Counter) variant(status uint16) *Counter {
	for _, variant := range c.variants.all() {
		if variant.status.Load() == uint32(status) {
			return variant
		}
	}

	return nil
}

func (c *Counter) addVariant(status uint16) *Counter {
	g := c.edge.of
	g.mu.Lock()
	defer g.mu.Unlock()

	if c.status.Load() == uint32(status) { // another request has just claimed c for the same code
		return c
	}

	if variant := c.variant(status); variant != nil {
		return variant
	}

	if len(c.variants.all()) >= maxVariants || c.edge.variants >= maxEdgeVariants || g.variants >= maxProxyVariants {
		c.mixed.Store(true)

		return c
	}

	variant := &Counter{outcome: c.outcome, edge: c.edge, template: c.template, endpoint: c.endpoint}
	variant.status.Store(uint32(status))

	c.edge.variants++
	g.variants++
	g.counters = append(g.counters, variant)
	c.variants.add(variant)

	return variant
}

// exactStatus returns the status code of everything that c has counted, or 0 if there are several. Call it after taking the counts.
func (c *Counter) exactStatus() uint16 {
	if c.mixed.Load() {
		return 0
	}

	return uint16(c.status.Load()) //nolint:gosec // stored from a uint16
}
