package source

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"math/rand/v2"
	"path/filepath"
	"reflect"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/agent/netns"
	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/tests/testutil/check"
)

type fixedSource struct{ Latest }

func (*fixedSource) Name() string              { return "fixed" }
func (*fixedSource) Run(context.Context) error { return nil }

func newTestSet(t *testing.T, sources ...Source) *Set {
	t.Helper()

	dir := check.Must(statedir.Open(filepath.Join(t.TempDir(), "state")))

	return NewSet(Config{Log: slog.New(slog.DiscardHandler), Dir: dir, Sources: sources})
}

// randomService returns a service that often conflicts with others. The kinds are files, registrations and containers.
func randomService(random *rand.Rand, kind int) Service {
	rarely := func() bool { return random.IntN(5) == 0 }
	d := catalog.Definition{
		Name: fmt.Sprint("s", random.IntN(8)), Port: uint16(random.IntN(3) * 80), Tags: []string{"tag"}, Meta: map[string]string{},
		Upstreams: []catalog.Upstream{{Service: "db", LocalPort: uint16(1000 + random.IntN(12))}}, Protect: rarely(),
	}
	s := Service{Definition: d, Origin: fmt.Sprint(kind, d.Name), Lasting: kind == 0}

	switch kind {
	case 0:
		d.Meta[consul.MetaReplaceable] = fmt.Sprint(random.IntN(2) == 0)
		if rarely() {
			d.Meta[consul.MetaMaintenance] = "backup"
		}
	case 1:
		s.Registration = &Registration{Definition: d}
	default:
		s.Network = netns.Namespace{Inode: random.Uint64N(3)}
		s.Checks = []catalog.CheckState{{Name: "engine", Health: catalog.HealthPassing}}
	}

	return s
}

func TestMergeEqualsFullRebuild(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		random, sources := rand.New(rand.NewPCG(1, 2)), []*fixedSource{{}, {}, {}}
		incremental, full := newTestSet(t, sources[0], sources[1], sources[2]), newTestSet(t, sources[0], sources[1], sources[2])

		for step := range 600 {
			kind := random.IntN(len(sources))
			s := randomService(random, kind)
			services := slices.DeleteFunc(slices.Clone(sources[kind].State().Services), func(o Service) bool { return o.Origin == s.Origin })

			switch random.IntN(8) {
			case 0, 1, 2:
			case 3:
				time.Sleep(linger)

				for _, set := range []*Set{incremental, full} {
					check.NoError(t, set.SetWorkloadMaintenance(Key(s.Definition), []string{"", "test"}[step%2]))
					check.NoError(t, set.EndMaintenance(Key(s.Definition)))
				}
			default:
				services = slices.Insert(services, random.IntN(len(services)+1), s)
			}

			sources[kind].Publish(State{Services: services})
			incremental.merge(incremental.held)

			clear(full.versions)
			full.claims = claims{}
			full.merge(full.origins())

			if got, want := incremental.Snapshot(), full.Snapshot(); !reflect.DeepEqual(got, want) {
				t.Fatalf("step %d: got %+v, want %+v", step, got, want)
			}

			if !maps.Equal(incremental.held, incremental.origins()) {
				t.Fatalf("step %d: the origins are %v, want %v", step, incremental.held, incremental.origins())
			}

			for i, v := range incremental.versions[kind].all {
				if !reflect.DeepEqual(v.service, services[i]) {
					t.Fatalf("step %d: %+v was modified", step, v.service)
				}
			}
		}
	})
}

func TestMergeAllocatesNothingPerService(t *testing.T) {
	const services = 500

	files := &fixedSource{}

	var state State
	for i := range services {
		state.Services = append(state.Services, Service{Lasting: true, Definition: catalog.Definition{Name: fmt.Sprint("s", i), Port: 80}})
	}

	files.Publish(state)

	set := newTestSet(t, files)
	set.merge(nil)

	if allocations := testing.AllocsPerRun(5, func() { set.merge(set.held) }); allocations > services/5 {
		t.Errorf("a merge of %d unchanged services made %.0f allocations", services, allocations)
	}
}
