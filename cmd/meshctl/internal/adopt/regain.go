package adopt

import (
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/directcall"
)

// lookupBudget limits each search for denied callers, because a silent host must not hold up a step back.
const lookupBudget = 2 * time.Second

// regainedAccess is a caller that is denied now, and can connect directly after a step back.
type regainedAccess struct {
	Caller string `json:"caller"`
	// Reason is why the caller is denied now.
	Reason string `json:"reason"`
}

// findRegainedAccess records the denied callers that a step back lets in. It never fails, because going back is an emergency tool.
func (r *runner) findRegainedAccess(ctx context.Context, s *step) {
	reasons := map[string]string{}
	observed := map[catalog.Name]bool{}

	var outside []string

	for _, call := range s.calls {
		if call.after != directcall.Direct || call.before == directcall.Direct || call.before == directcall.Meshed || call.ReplacedBy != "" {
			continue
		}

		if call.Source.Node == "" && call.Source.Service.IsZero() {
			outside = append(outside, directcall.Caller(call.DirectCall))
			continue
		}

		reasons[directcall.Caller(call.DirectCall)] = denialReason(call.before)
		observed[call.Source.Service] = true
	}

	if len(outside) > 0 {
		reasons["clients outside the mesh ("+summarize(outside)+")"] = denialReason(directcall.Refused)
	}

	// Hosts report only direct calls, and a caller that the mesh denies may never have made one.
	redirectsFewer := s.To == catalog.StageRouted || s.To == catalog.StageSeen
	if redirectsFewer && len(s.after.Addresses) > 0 {
		if err := r.addMeshCallers(ctx, s, observed, reasons); err != nil {
			s.warnf("Other denied callers of %s may regain access, but they could not be listed: %v", s.Service.Short(), err)
		}
	}

	for _, caller := range slices.Sorted(maps.Keys(reasons)) {
		s.Regains = append(s.Regains, regainedAccess{Caller: caller, Reason: reasons[caller]})
	}
}

func denialReason(path directcall.Path) string {
	if path == directcall.Refused {
		return "the port is closed"
	}

	return path.Reason()
}

// addMeshCallers adds the callers that the proxies have denied or that an intention denies, unless they were observed.
func (r *runner) addMeshCallers(ctx context.Context, s *step, observed map[catalog.Name]bool, reasons map[string]string) error {
	callers, historyErr := r.recentlyDenied(ctx, s.Service)

	ctx, cancel := context.WithTimeout(ctx, lookupBudget)
	defer cancel()

	var listErr error

	if s.To == catalog.StageSeen {
		var sources []string
		sources, listErr = r.restrictedSources(ctx, s.Service)

		for _, source := range sources {
			caller, err := catalog.ParseName(source)
			if err == nil {
				callers = append(callers, caller)
			} else {
				reasons["any caller that matches "+source] = "an intention restricts it"
			}
		}
	}

	slices.SortFunc(callers, catalog.Name.Compare)

	for _, caller := range slices.Compact(callers) {
		if observed[caller] {
			continue
		}

		reason, err := r.liftedDenial(ctx, s, caller)
		if err != nil {
			return err
		}
		if reason != "" {
			reasons[caller.Short()] = reason
		}
	}

	return errors.Join(historyErr, listErr)
}

// recentlyDenied returns the services whose calls to a service were denied, as far back as the traffic history has counts.
func (r *runner) recentlyDenied(ctx context.Context, service catalog.Name) ([]catalog.Name, error) {
	ctx, cancel := context.WithTimeout(ctx, lookupBudget)
	defer cancel()

	report, err := r.api.Flows(ctx, flow.Window{Destination: service.String(), Since: time.Now().Add(-flow.CountsKept)})

	var callers []catalog.Name
	for caller, traffic := range trafficByCaller(report, nil) {
		if traffic.Denied > 0 {
			callers = append(callers, caller)
		}
	}

	return callers, err
}

// restrictedSources returns the local sources of the intentions that deny some or all calls to a service.
func (r *runner) restrictedSources(ctx context.Context, service catalog.Name) ([]string, error) {
	items, err := cli.IntentionsCovering(ctx, r.api, service)

	var sources []string
	for _, item := range items {
		var intention intentions.Intention
		if err := cli.Decode(item, &intention, nil); err != nil {
			return nil, err
		}

		key, invalid := intention.Key()
		if invalid != nil || key.SourceTrustDomain != "" {
			continue
		}

		if enforced, ok := intention.Enforced(); ok && enforced.Action != intentions.Allow {
			sources = append(sources, key.SourceString())
		}
	}

	return sources, err
}

// liftedDenial returns why a captured caller is denied now, if the step stops redirecting it. Otherwise, it returns "".
func (r *runner) liftedDenial(ctx context.Context, s *step, caller catalog.Name) (string, error) {
	var ports []string
	for _, address := range s.after.Addresses {
		ports = append(ports, address.Port)
	}

	for _, port := range sortedSet(ports) {
		verdict, err := r.verdict(ctx, caller, s.Service, port)

		switch {
		case err != nil:
			return "", err
		case s.To == catalog.StageRouted && verdict == directcall.NoIntention:
			return directcall.DeniedByDefault.Reason(), nil
		case s.To == catalog.StageSeen && verdict == directcall.Denied:
			return directcall.DeniedByIntention.Reason(), nil
		case s.To == catalog.StageSeen && verdict == directcall.PerRequest:
			return directcall.Filtered.Reason(), nil
		}
	}

	return "", nil
}
