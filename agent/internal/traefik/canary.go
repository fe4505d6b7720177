package traefik

import (
	"fmt"
	"slices"
	"strings"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
)

// CanaryProblems returns a warning if Traefik means to route to one of the target's instances separately. It can only
// choose the host, so such a router reaches whichever instances are serving.
func (t Target) CanaryProblems() []catalog.Problem {
	serving := t.Serving(func(source.Service) bool { return true })

	for _, canary := range t.Instances {
		enabled, tagged := option(canary, "enable")
		if tagged && !enabled {
			continue
		}

		i := slices.IndexFunc(serving, func(other source.Service) bool { return isSeparate(canary, other) })
		if i < 0 {
			continue
		}

		service := ServiceOf(t.ID)
		text := fmt.Sprintf("Traefik's router for canary %s of %s cannot reach only that canary: "+
			"its requests can go to instance %s, which shares its address → run the canary on a host of its own",
			canary.Definition.WithDefaults().ID, service.Short(), serving[i].Definition.WithDefaults().ID)

		return []catalog.Problem{{
			Code: catalog.ProblemPlan, Kind: "traefik-canary", Severity: catalog.SeverityWarning,
			Service: service.String(), Text: text,
			Advisory: true, // it lasts only for a deploy, and fails no call
		}}
	}

	return nil
}

// isSeparate reports whether Traefik keeps a canary apart from another instance. It does so for the canary tag, and for
// tags that give the canary its own Traefik service.
func isSeparate(canary, other source.Service) bool {
	marked, _ := option(canary, "consulcatalog.canary")
	otherMarked, _ := option(other, "consulcatalog.canary")

	if marked != otherMarked {
		return marked
	}

	shared := namedServices(other)

	return slices.ContainsFunc(namedServices(canary), func(name string) bool { return !slices.Contains(shared, name) })
}

// namedServices returns each NAME in an instance's tags of the form PREFIX.http.services.NAME.OPTION, or with tcp.
func namedServices(instance source.Service) (names []string) {
	for _, tag := range tagsOf(instance) {
		key, _, _ := strings.Cut(strings.ToLower(tag), "=")

		for _, section := range []string{".http.services.", ".tcp.services."} {
			if _, rest, found := strings.Cut(key, section); found {
				name, _, _ := strings.Cut(rest, ".")
				names = append(names, name)
			}
		}
	}

	return names
}
