package dataplane

import (
	"cmp"
	"context"
	"encoding/json"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/ingress"
)

const (
	// outagesFile carries the ingress gateways' outages across a restart, which doesn't end them.
	outagesFile = "gateway-outages.json"
	// maxOutageProblems leaves room for the host's other problems.
	maxOutageProblems = 8
)

type outagesByGateway map[string][]ingress.Outage

// outageReporter reports the ingress gateways' outages to the agent, and saves them. Plane.mu guards it.
type outageReporter struct {
	log          *slog.Logger
	dir          string
	certificates ingress.Certificates
	publish      func([]catalog.Problem)
	shutdown     *shutdownPhase
	tasks        *sync.WaitGroup

	inherited outagesByGateway // nil until a plan has a gateway
	reported  []catalog.Problem
	pending   bool // an outage may be confirmed without further traffic

	saving sync.Mutex
	latest atomic.Pointer[outagesByGateway]
}

func (r *outageReporter) review(ctx context.Context, s *snapshot, now time.Time) {
	r.pending = false
	if len(s.ingress.gateways)+len(r.reported) == 0 {
		return
	}
	if r.shutdown.draining.Load() { // only the next process can see a recovery
		r.report(nil)
		return
	}

	var problems []catalog.Problem
	outages, restored := outagesByGateway{}, false

	for name, g := range s.ingress.gateways {
		if saved := r.takeInherited(name); len(saved) > 0 {
			g.edge.Restore(saved, now)
			restored = true
		}

		confirmed, pending := g.edge.Review(s.config.Position.Revision, r.certificates, now)
		outages[name.String()] = confirmed
		r.pending = r.pending || pending

		for _, o := range confirmed {
			problems = append(problems, g.edge.Problem(flow.Service(g.Source), o))
		}
	}

	slices.SortFunc(problems, func(a, b catalog.Problem) int {
		return cmp.Or(a.Severity.Compare(b.Severity), cmp.Compare(a.Text, b.Text))
	})

	changed := r.report(slices.Compact(problems))
	if (changed || restored) && r.dir != "" {
		r.latest.Store(&outages)
		r.tasks.Go(func() { r.save(ctx) }) // a slow disk must not delay a plan
	}
}

func (r *outageReporter) report(problems []catalog.Problem) (changed bool) {
	if slices.Equal(problems, r.reported) {
		return false
	}

	r.reported = problems
	r.publish(problems[:min(len(problems), maxOutageProblems)])

	return true
}

// takeInherited returns the outages that the previous process saved for a gateway, but only once.
func (r *outageReporter) takeInherited(gateway catalog.Name) []ingress.Outage {
	if r.inherited == nil && r.dir != "" {
		data, err := os.ReadFile(filepath.Join(r.dir, outagesFile))
		if err != nil || json.Unmarshal(data, &r.inherited) != nil {
			r.inherited = outagesByGateway{}
		}
	}

	saved := r.inherited[gateway.String()]
	delete(r.inherited, gateway.String())

	return saved
}

func (r *outageReporter) save(ctx context.Context) {
	r.saving.Lock()
	defer r.saving.Unlock()

	data, err := json.Marshal(r.latest.Load())
	if err == nil {
		err = system.WriteFile(filepath.Join(r.dir, outagesFile), data, 0o600)
	}
	if err != nil {
		r.log.LogAttrs(ctx, slog.LevelWarn, "cannot save the ingress gateways' outages", slog.Any("error", err))
	}
}
