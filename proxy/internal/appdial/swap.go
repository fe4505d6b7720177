package appdial

import (
	"slices"
	"sync/atomic"

	"github.com/meshd/meshd/proxy"
)

// SwapWatch notices that capture was turned off while no agent could send a new plan. It relies only on the kernel's routing rules,
// which callers can't influence. See ADR 0083. The zero value is ready to use.
type SwapWatch struct {
	Detached atomic.Bool // the plan may be outdated
}

// Needed reports whether sweeps must poll the kernel.
func (w *SwapWatch) Needed(config *proxy.Config) bool {
	return w.Detached.Load() && slices.ContainsFunc(config.Inbounds, func(in proxy.Inbound) bool {
		return in.Staged && slices.Contains(config.SwappedPorts, in.Local)
	})
}

// UsablePorts returns config.SwappedPorts, unless their rules are known to be gone.
func (w *SwapWatch) UsablePorts(config *proxy.Config) []string {
	if !w.Needed(config) {
		return config.SwappedPorts
	}

	// A listing can skip entries while unrelated rules are being deleted, so a second one must agree.
	for range 2 {
		if !swapRoutingRemoved() {
			return config.SwappedPorts
		}
	}

	return nil
}
