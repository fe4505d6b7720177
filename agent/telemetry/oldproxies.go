package telemetry

import (
	"context"
	"encoding/json"
	"fmt"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/flow"
)

// OldProxies lists and closes the host's old proxy processes; see oldproxy.Tracker.
type OldProxies interface {
	List(context.Context) ([]catalog.OldProxy, error)
	Close(ctx context.Context, within time.Duration, requester string) ([]catalog.OldProxy, error)
}

// answerOldProxies responds to a server's flow.OldProxies query.
func (svc *Service) answerOldProxies(ctx context.Context, q flow.Query, emit func(flow.Answer) error) error {
	var detail flow.OldProxiesDetail
	if q.Detail == nil || json.Unmarshal(*q.Detail, &detail) != nil {
		return fmt.Errorf("%w: cannot decode its detail", flow.ErrQuery)
	}

	var processes []catalog.OldProxy
	var err error

	if within := detail.CloseWithin.Std(); within > 0 {
		processes, err = svc.cfg.OldProxies.Close(ctx, within, "the servers")
	} else {
		processes, err = svc.cfg.OldProxies.List(ctx)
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
