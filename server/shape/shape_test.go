package shape_test

import (
	"encoding/json"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/shape"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/tests/testutil/check"
)

func api() catalog.Name { return catalog.Name{Namespace: catalog.DefaultNamespace, Name: "api"} }

// definition parses ports such as "web:http admin:tcp". The first is the default.
func definition(ports string) catalog.Definition {
	d := catalog.Definition{Name: "api"}
	for i, text := range strings.Fields(ports) {
		name, protocol, _ := strings.Cut(text, ":")
		d.Ports = append(d.Ports, catalog.DefinitionPort{Name: name, Port: uint16(8080 + i), Protocol: catalog.Protocol(protocol), Default: i == 0})
	}
	return d
}

// format is the inverse of definition.
func format(s catalog.Service) string {
	var texts []string
	for _, p := range s.WithDefaults().Ports {
		if text := p.Name + ":" + string(p.Protocol); p.Default {
			texts = slices.Insert(texts, 0, text)
		} else {
			texts = append(texts, text)
		}
	}
	return strings.Join(texts, " ")
}

// cluster is a leader with an in-memory store. It needs a synctest bubble.
type cluster struct {
	*testing.T
	state *state.State
}

func inCluster(t *testing.T, name string, test func(c cluster)) {
	t.Helper()
	t.Run(name, func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			log := slog.New(slog.DiscardHandler)
			c := cluster{t, state.New(store.NewMemory(), log)}
			go c.state.Run(t.Context()) //nolint:errcheck // it ends with the test
			c.update(func(tx *state.Tx) error {
				check.NoError(t, state.Namespaces.Put(tx, catalog.DefaultNamespace, catalog.Namespace{Name: catalog.DefaultNamespace}))
				return state.Clusters.Put(tx, state.Singleton{}, state.Cluster{FeatureLevel: catalog.MinFeatureLevel})
			})
			go shape.Lead(t.Context(), c.state, log) //nolint:errcheck // always nil
			test(c)
		})
	})
}

// update commits a transaction, and gives the leader time to react.
func (c cluster) update(fn func(*state.Tx) error) {
	c.Helper()
	_, err := c.state.Update(c.Context(), fn)
	check.NoError(c, err)
	<-time.After(3 * time.Second)
}

func (c cluster) tryToRun(node, ports string) error {
	d := definition(ports)
	_, err := c.state.Update(c.Context(), func(tx *state.Tx) error {
		if _, exists := state.Services.Get(tx, api()); !exists {
			check.NoError(c, shape.Create(tx, d.Service(), check.Must(json.Marshal(d.Service()))))
		}
		service, _ := state.Services.Get(tx, api())
		if err := shape.Admit(tx, node, service.Value, d.Service()); err != nil {
			return err
		}
		i := d.Instance(node, "10.0.0.1:7443")
		return state.Instances.Put(tx, i.Key(), i)
	})
	<-time.After(3 * time.Second)
	return err
}

func (c cluster) run(node, ports string) {
	c.Helper()
	check.NoError(c, c.tryToRun(node, ports))
}

func (c cluster) stop(node string) {
	c.update(func(tx *state.Tx) error {
		state.Instances.Delete(tx, catalog.InstanceKey{Service: api(), Node: node, ID: "api"})
		return nil
	})
}

func (c cluster) declare(ports string) {
	c.update(func(tx *state.Tx) error {
		shape.Declare(tx, api())
		return state.Services.Put(tx, api(), definition(ports).Service())
	})
}

func (c cluster) intend(ports ...string) {
	i := intentions.Intention{Source: "web", Destination: "api", Action: intentions.Allow, Ports: ports}
	c.update(func(tx *state.Tx) error { return state.Intentions.Put(tx, check.Must(i.Key()), i) })
}

// want checks the stored service, or "absent", and the one that callers use.
func (c cluster) want(stored, effective string) {
	c.Helper()
	s, got := c.state.Snapshot(), "absent"
	if rec, ok := state.Services.Get(s, api()); ok {
		got = format(rec.Value)
	}
	called := shape.Of(s, api()).Effective()
	if got != stored || format(called) != effective {
		c.Errorf("stored %q and effective %q, want %q and %q", got, format(called), stored, effective)
	}
	if err := called.Validate(); called.Name != "" && err != nil {
		c.Errorf("callers would ignore the service: %v", err)
	}
}

func TestEffectiveService(t *testing.T) {
	for _, tc := range []struct{ declared, a, b, want string }{
		{"p:http", "p:http", "p:grpc", "p:http2"},
		{"p:grpc", "p:http", "p:grpc", "p:grpc"},
		{"p:grpc", "p:http", "p:http", "p:http"},
		{"p:http", "p:grpc", "p:grpc", "p:grpc"},
		{"p:tcp", "p:tcp", "p:http", "p:auto"},
		{"p:tcp", "p:http", "p:http", "p:http"},
		{"p:tcp", "p:auto", "p:auto", "p:tcp"},
		{"p:http", "p:tcp", "p:auto", "p:http"},
		{"p:http", "p:udp", "p:udp", "p:http"},
		{"p:tcp", "p:tcp", "p:udp", "p:tcp"},
		{"p:tcp", "p:udp", "p:udp", "p:udp"},
		{"p:http", "p:http", "p:http q:udp", "p:http q:udp"},
		{"p:http q:tcp", "p:http", "p:http", "p:http q:tcp"},
		{"p:http q:http", "q:http p:http", "q:http p:http", "p:http q:http"},
		{"p:http q:http", "q:http", "q:http", "p:http q:http"}, // q is another port, not a new name for p
		{"p:http", "p:http", "q:http", "p:http q:http"},
		{"p:http", "q:tcp", "q:tcp", "q:http p:http"},
		{"", "p:tcp", "", "p:tcp"},
	} {
		inCluster(t, fmt.Sprint(tc), func(c cluster) {
			c.declare(tc.declared)
			c.run("a", tc.a)
			c.run("b", tc.b)
			c.want(tc.declared, tc.want)
		})
	}
}

func TestImplicitServiceFollows(t *testing.T) {
	inCluster(t, "ports and protocols", func(c cluster) {
		c.run("a", "default:tcp")
		c.run("b", "web:http admin:http")
		c.want("default:tcp admin:http", "default:tcp admin:http web:http")
		c.stop("a")
		c.want("web:http admin:http", "web:http admin:http")
		c.run("a", "web:grpc")
		c.want("web:http admin:http", "web:http2 admin:http")
		c.stop("b")
		c.want("web:grpc", "web:grpc")
		c.run("a", "")
		c.want("", "")
	})
	inCluster(t, "a name that a policy uses stays", func(c cluster) {
		c.run("a", "default:http")
		c.intend("default")
		c.run("a", "web:http")
		c.want("default:http", "web:http default:http") // the host enforces the policy under both names
		c.intend()
		c.want("web:http", "web:http")
	})
	inCluster(t, "too many ports", func(c cluster) {
		for node := range 3 {
			ports := "p:http"
			for i := range 40 {
				ports += fmt.Sprintf(" n%d-%d:tcp", node, i)
			}
			c.run(fmt.Sprint("vm", node), ports)
		}
		check.NoError(c, shape.Of(c.state.Snapshot(), api()).Effective().Validate())
	})
}

// TestHostsCannotDropHTTP tries every way around the rule. Each step replaces the only instance, and "-" waits until the service is gone.
func TestHostsCannotDropHTTP(t *testing.T) {
	for want, steps := range map[string][]string{
		"web:http":            {"web:http", "web:tcp", "web:auto", "web:udp"},
		"web:grpc":            {"web:grpc", "-", "web:tcp"},
		"raw:http":            {"web:http", "raw:tcp"},
		"new:http":            {"web:http", "", "new:tcp"},
		"next:http":           {"web:http", "-", "next:tcp"},
		"web:tcp admin:http":  {"web:tcp admin:http", "web:tcp", "-", "web:tcp admin:tcp"},
		"web:http raw:tcp":    {"web:http raw:tcp", "raw:tcp web:http"},
		"web:http second:tcp": {"web:http second:tcp", "second:tcp"},
	} {
		inCluster(t, want, func(c cluster) {
			for _, ports := range steps {
				if ports != "-" {
					c.run("a", ports)
					continue
				}
				c.stop("a")
				<-time.After(2 * shape.EmptyGrace)
				if _, exists := state.Services.Get(c.state.Snapshot(), api()); exists {
					c.Fatal("the service outlived its instances")
				}
			}
			c.want(want, want)
			c.declare("web:tcp")
			c.run("a", "web:tcp")
			c.want("web:tcp", "web:tcp")
		})
	}
}

func TestRemoval(t *testing.T) {
	inCluster(t, "implicit", func(c cluster) {
		c.run("a", "web:http")
		c.stop("a")
		c.want("web:http", "web:http")
		<-time.After(shape.EmptyGrace)
		c.want("absent", "web:http")
		<-time.After(shape.Memory + time.Hour)
		c.want("absent", "")
	})
	inCluster(t, "named by an intention", func(c cluster) {
		c.run("a", "web:http")
		c.intend()
		c.stop("a")
		<-time.After(2 * shape.Memory)
		c.want("absent", "web:http")
	})
	inCluster(t, "registered during the removal", func(c cluster) {
		c.run("a", "web:http")
		c.stop("a")
		<-time.After(shape.EmptyGrace)
		i := definition("web:http").Instance("a", "10.0.0.1:7443")
		c.update(func(tx *state.Tx) error { return state.Instances.Put(tx, i.Key(), i) })
		c.want("web:http", "web:http")
	})
	inCluster(t, "declared, and then released", func(c cluster) {
		c.run("a", "web:http")
		c.declare("web:http")
		c.stop("a")
		<-time.After(time.Hour)
		c.want("web:http", "web:http")
		c.update(func(tx *state.Tx) error { return shape.Release(tx, definition("web:http").Service()) })
		<-time.After(shape.EmptyGrace)
		c.want("absent", "web:http")
	})
	inCluster(t, "stored service that differs from its implicit record", func(c cluster) {
		c.run("a", "web:http")
		c.update(func(tx *state.Tx) error { return state.Services.Put(tx, api(), definition("web:grpc").Service()) })
		c.stop("a")
		<-time.After(time.Hour)
		c.want("web:grpc", "web:grpc")
	})
}
