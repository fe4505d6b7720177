package telemetry

import (
	"context"
	"encoding/json"
	"fmt"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/hostcommand"
	"github.com/meshd/meshd/proxy/flow"
)

// OldProxies lists and closes the host's old proxy processes; see oldproxy.Tracker.
type OldProxies interface {
	List(context.Context) ([]catalog.OldProxy, error)
	Close(ctx context.Context, within time.Duration, requester string) ([]catalog.OldProxy, error)
}

// runCommand performs a server's command, and responds in a single message.
func (svc *Service) runCommand(ctx context.Context, command hostcommand.Command, emit func(flow.Answer) error) error {
	var processes []catalog.OldProxy
	var err error

	switch command.Action {
	case hostcommand.ListOldProxies:
		processes, err = svc.cfg.OldProxies.List(ctx)
	case hostcommand.CloseOldProxies:
		processes, err = svc.cfg.OldProxies.Close(ctx, command.Within.Std(), "the servers")
	default:
		err = fmt.Errorf("%w: unknown command %q", flow.ErrQuery, command.Action)
	}
	if err != nil {
		return err
	}

	data, err := json.Marshal(processes)
	if err != nil {
		return fmt.Errorf("encode the processes: %w", err)
	}

	return emit(flow.Answer{Detail: data, Done: true})
}
