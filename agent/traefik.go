package agent

import (
	"github.com/meshd/meshd/agent/internal/traefik"
	"github.com/meshd/meshd/agent/localapi"
	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
)

// traefikTargets returns the services that Traefik can call on this host, and problems for the others that have opted in.
func traefikTargets(h *host, services *source.Snapshot) ([]traefik.Target, []catalog.Problem) {
	api := h.cfg.ConsulAPI
	if api == nil {
		return nil, nil
	}

	settings := traefik.Settings{
		TrustDomain: h.identity.TrustDomain(),
		Datacenter:  api.WithDefaults().Datacenter,
		ByDefault:   api.ConnectByDefault,
	}

	return h.traefik.Targets(settings, services.Services)
}

// servesTraefik reports whether an instance has opted in. It doesn't ask the selector, whose last caller may have had an older snapshot.
func servesTraefik(h *host, instance source.Service) bool {
	api := h.cfg.ConsulAPI

	return api != nil && traefik.Settings{ByDefault: api.ConnectByDefault}.Includes(instance)
}

// placesWithTraefik is like Config.places, but also marks the instances that take Traefik's new connections.
func placesWithTraefik(h *host, services *source.Snapshot) map[string]plan.Place {
	places := h.cfg.places(services)
	targets, _ := traefikTargets(h, services)

	healthy := func(instance source.Service) bool {
		d := instance.Definition.WithDefaults()
		status := h.health(instance)
		drained := status.Drain || drainedIn(h.view.Snapshot(), localapi.Instance{Service: d.Ref().String(), ID: d.ID})

		// A new instance has no check results at first, which would count as passing.
		checked := len(h.checks.States(source.Key(d))) >= len(d.Checks)

		return checked && status.Health.Usable() && !drained
	}

	for _, target := range targets {
		for _, instance := range target.Serving(healthy) {
			key := source.Key(instance.Definition)
			place := places[key]
			place.ConsulName = target.ID.ServerName()
			places[key] = place
		}
	}

	return places
}

// traefikProblems reports the services that have opted in, but that Traefik can't call as their tags intend.
func traefikProblems(h *host) []catalog.Problem {
	targets, problems := traefikTargets(h, h.services.Snapshot())

	if h.cfg.Proxy.isEnvoy() {
		const cause = "this host runs Envoy, which does not support it → switch the host to mesh-proxy"

		for _, target := range targets {
			problems = append(problems, traefik.Unreachable(traefik.ServiceOf(target.ID), "traefik-proxy", cause))
		}
	}

	for _, target := range targets {
		problems = append(problems, target.CanaryProblems()...)
	}

	return append(problems, h.identity.Traefik().Problems()...)
}
