package shape_test

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/server/shape"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/tests/testutil/check"
)

// authorizing returns a policy with an authorizer for some ports, for all ports if that is "*", or without one if it is "-".
func authorizing(ports string) traffic.ServicePolicy {
	p := traffic.ServicePolicy{Name: "api"}
	if ports != "-" {
		p.ExtAuthz = &traffic.ExtAuthz{Remote: traffic.Remote{Address: "127.0.0.1:9000"}, Ports: strings.Fields(strings.Trim(ports, "*"))}
	}
	return p
}

func (c cluster) authorize(ports string) {
	c.update(func(tx *state.Tx) error { return state.ServicePolicies.Put(tx, api(), authorizing(ports)) })
}

// review returns the reasons for which the API would reject a write of the service and its policy.
func (c cluster) review(ports, authorized string) string {
	var problems []string
	dryRun := errors.New("dry run")
	_, err := c.state.Update(c.Context(), func(tx *state.Tx) error {
		policy := authorizing(authorized)
		if err := errors.Join(state.Services.Put(tx, api(), definition(ports).Service()), state.ServicePolicies.Put(tx, api(), policy)); err != nil {
			return err
		}
		problems = shape.Bypasses(tx, api())
		for _, f := range policy.Review(shape.SpecsFor(tx.Snapshot(), tx.Peek(), api())).Errors {
			problems = append(problems, f.Problem)
		}
		return dryRun
	})
	if !errors.Is(err, dryRun) {
		c.Fatal(err)
	}
	return strings.Join(problems, "\n")
}

func TestAuthorizerSurvivesChanges(t *testing.T) {
	const two, one, old = "web:http admin:http", "web:http", "old:http"
	for name, tc := range map[string]struct {
		service, policy, host string
		newService, newPolicy string
		want                  string
	}{
		"a port that only a host has":   {one, "web", two, one, "web admin", ""},
		"a typo":                        {one, "web", two, one, "web admn", `has no port "admn"`},
		"removed from the service":      {two, "web admin", two, one, "web admin", ""},
		"removed from both":             {two, "web admin", two, one, "web", "port admin would skip"},
		"removed from the policy later": {one, "web admin", two, one, "web", "port admin would skip"},
		"removed with its authorizer":   {two, "admin", two, one, "-", "port admin would skip"},
		"removed from the host first":   {two, "web admin", one, one, "web", ""},
		"left out of a new list":        {one, "*", two, one, "web", "port admin would skip"},
		"exempted":                      {two, "web admin", two, two, "web", ""},
		"the authorizer is turned off":  {one, "web admin", two, one, "-", ""},
		"renamed":                       {old, "old", old, one, "web", ""},
		"renamed only in the service":   {old, "old", old, one, "old", "port web would skip"},
		"renamed only in the policy":    {old, "old", one, old, "web", "port old would skip"},
	} {
		inCluster(t, name, func(c cluster) {
			c.declare(tc.service)
			c.run("a", tc.host)
			c.authorize(tc.policy)
			if got := c.review(tc.newService, tc.newPolicy); !strings.Contains(got, tc.want) || tc.want == "" && got != "" {
				c.Errorf("got %q, want %q", got, tc.want)
			}
		})
	}
	inCluster(t, "renamed on a host that has no room for an alias", func(c cluster) {
		c.declare(old)
		c.authorize("old")
		c.run("a", one)

		full := one
		for i := range 63 {
			full += fmt.Sprintf(" p%d:tcp", i)
		}
		if err := c.tryToRun("b", full); err == nil || !strings.Contains(err.Error(), "port web would skip the authorizer") {
			c.Errorf("an instance that would skip the authorizer: %v", err)
		}
	})
}

// route stores a route that sends the traffic of another service to a port of api.
func (c cluster) route(port string) traffic.Route {
	r := traffic.Route{Name: "front", Rules: []traffic.Rule{{To: []traffic.Destination{{Backend: traffic.Backend{Service: "api", Port: port}}}}}}
	c.update(func(tx *state.Tx) error { return state.Routes.Put(tx, r.Ref(), r) })
	return r
}

func TestAbsentBackend(t *testing.T) {
	inCluster(t, "stays valid", func(c cluster) {
		c.run("a", "web:http")
		r := c.route("web")
		c.stop("a")
		<-time.After(shape.Memory + time.Hour)
		c.want("absent", "web:http")
		s := c.state.Snapshot()
		for _, f := range r.Review(shape.SpecsFor(s, s, r.Ref())).Errors {
			check.NoError(c, f)
		}
	})
}

func TestNamedPortsStay(t *testing.T) {
	const two, one = "web:http admin:http", "web:http"
	inCluster(t, "service policy", func(c cluster) {
		c.run("a", two)
		c.authorize("admin")
		c.run("a", one)
		c.want(two, two)
		c.authorize("-")
		c.want(one, one)
	})
	inCluster(t, "another service's route", func(c cluster) {
		c.run("a", two)
		c.route("admin")
		c.run("a", one)
		c.want(two, two)
		c.run("a", "")
		c.want(two, two)
		c.run("a", one)
		c.route("")
		c.want(one, one)
	})
}
