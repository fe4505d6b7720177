package meshproxy

import (
	"encoding/json"
	"fmt"
	"maps"
	"slices"
)

// counterHistory holds the encoded counters of supervised processes. Each active process passes it to the next, so its format must
// stay compatible.
type counterHistory struct {
	// Exited is the sum over all processes that have exited.
	Exited []byte `json:"exited"`
	// Running has the last report of each old process, by the name of its socket.
	Running map[string][]byte `json:"running"`
}

// inherit takes over the result of the previous process's handOver.
func (c *counters) inherit(data []byte) error {
	c.mu.Lock()
	defer c.mu.Unlock()

	if err := json.Unmarshal(data, &c.history); err != nil {
		return fmt.Errorf("read counters from the previous process: %w", err)
	}

	return nil
}

// handOver removes the history, and returns it with this process's counters added under name. It also returns those counters.
func (c *counters) handOver(name string) (history, own []byte, err error) {
	c.mu.Lock()
	passed := c.history
	c.history = counterHistory{}
	c.mu.Unlock()

	if own, err = c.encode(); err != nil {
		return nil, nil, err
	}

	passed.set(name, own)
	history, err = json.Marshal(passed)

	return history, own, err
}

func (h *counterHistory) set(name string, families []byte) {
	if h.Running == nil {
		h.Running = map[string][]byte{}
	}

	h.Running[name] = families
}

// setProcess replaces the counters of an old process.
func (c *counters) setProcess(name string, families []byte) {
	c.mu.Lock()
	defer c.mu.Unlock()

	c.history.set(name, families)
}

func (c *counters) runningProcesses() []string {
	c.mu.Lock()
	defer c.mu.Unlock()

	return slices.Collect(maps.Keys(c.history.Running))
}

// processExited moves an old process's last counters into the sum.
func (c *counters) processExited(name string) {
	c.mu.Lock()
	defer c.mu.Unlock()

	sum, err := addEncoded(nil, false, c.history.Running[name], c.history.Exited)
	if err == nil {
		if data, err := encodeFamilies(sum); err == nil {
			c.history.Exited = data
		}
	}

	delete(c.history.Running, name) // counters that can't be decoded are dropped
}

// subtractCounters returns the encoded counters that have accumulated since an earlier snapshot, which may be empty.
func subtractCounters(current, earlier []byte) ([]byte, error) {
	if len(earlier) == 0 {
		return current, nil
	}

	families, err := decodeFamilies(current)
	if err != nil {
		return nil, err
	}

	negated, err := decodeFamilies(earlier)
	if err != nil {
		return nil, err
	}

	for _, family := range negated {
		for _, m := range family.GetMetric() {
			if m.Counter != nil {
				m.Counter.Value = new(-m.Counter.GetValue())
			}
			if h := m.Histogram; h != nil { // unsigned counts wrap around, and wrap back when they are added
				h.SampleCount, h.SampleSum = new(-h.GetSampleCount()), new(-h.GetSampleSum())
				for _, bucket := range h.GetBucket() {
					bucket.CumulativeCount = new(-bucket.GetCumulativeCount())
				}
			}
		}
	}

	return encodeFamilies(addFamilies(families, negated, false))
}
