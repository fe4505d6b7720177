package agent

import (
	"context"
	"fmt"
	"log/slog"

	"github.com/meshd/meshd/agent/identity"
)

// identify loads the host's identity, or joins to get one. Then it waits for an address.
func (h *host) identify(ctx context.Context) error {
	if err := h.identity.Establish(ctx); err != nil {
		return err
	}
	read := func() (network, error) { return readNetwork(ctx, h.identity.Servers()) }
	ip, err := awaitAddress(ctx, h.log, h.cfg.Advertise, read)
	if err != nil {
		return fmt.Errorf("%w; set advertise", err)
	}
	h.setAddress(ip)
	return nil
}

// leave takes the node's instances out of the catalog, ends its lease, and ends the
// agent. Errors wrap identity.ErrNotConnected if there is no server. After an error nothing has
// changed.
func (h *host) leave(ctx context.Context) error {
	h.leaving.Lock()
	defer h.leaving.Unlock()
	// The server removes the instances that it has. One that is registered later would
	// stay for ever.
	if err := h.syncer.Pause(ctx); err != nil {
		return fmt.Errorf("leave: %w", err)
	}
	if err := h.identity.Leave(ctx); err != nil {
		h.syncer.Resume()
		return fmt.Errorf("leave: %w", err)
	}
	if err := h.capture.Off(context.WithoutCancel(ctx)); err != nil { // nothing would reach a protected port any more
		h.log.ErrorContext(ctx, "capture is still on: run meshctl capture off", slog.Any("error", err))
	}
	h.stop(identity.ErrLeft)
	return nil
}
