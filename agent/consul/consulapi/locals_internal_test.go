package consulapi

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"

	healthcheck "github.com/meshd/meshd/agent/check"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/tests/testutil/check"
)

// fileSource stands for the service files.
type fileSource struct{ source.Latest }

func (*fileSource) Name() string { return "files" }

func (*fileSource) Run(context.Context) error { return nil }

// A testHost has service files and registrations, and applies their changes synchronously.
type testHost struct {
	*Server

	files fileSource
	// built counts the instances whose checks were read.
	built int
}

func newTestHost(tb testing.TB) *testHost {
	tb.Helper()

	h, log := new(testHost), slog.New(slog.DiscardHandler)
	dir := check.Must(statedir.Open(filepath.Join(tb.TempDir(), "state")))

	h.Server = New(Config{}, Host{
		Log: log, Dir: dir, Node: "a", Checks: healthcheck.New(healthcheck.Config{Log: log}),
		MeshAddress: func() string { return "192.0.2.1:7443" }, Captured: func() bool { return false },
		States: func(s source.Service) (all []healthcheck.State) {
			h.built++

			for _, c := range s.Definition.Checks {
				all = append(all, healthcheck.State{Name: c.Name, Kind: c.Kind()})
			}

			return append(all, healthcheck.State{Name: listenCheck, Kind: healthcheck.KindListen})
		},
	})

	services := source.NewSet(source.Config{Log: log, Dir: dir, Sources: []source.Source{&h.files, h.Server}})
	h.host.Services = func() *source.Set { return services }

	return h
}

func (h *testHost) apply(tb testing.TB, files []source.Service, registered registrations) {
	tb.Helper()

	if err := h.store(registered); err != nil {
		tb.Fatal(err)
	}

	h.files.Publish(source.State{Services: files})
	h.host.Services().Load()
}

func ttlRegistration(name, id, checkID string) registration {
	return readRegistration(consul.NewObject(map[string]any{"Name": name, "ID": id, "Check": map[string]any{"CheckID": checkID, "TTL": "1h"}}), "default")
}

func randomFile(random *rand.Rand, id string) source.Service {
	d := catalog.Definition{
		Namespace: pick(random, "", "", "shop"), Name: pick(random, "api", "web"), ID: id, ConsulHealth: random.IntN(2) == 0,
		Meta:   pick(random, nil, map[string]string{consul.MetaID: "Imported/" + id}, map[string]string{consul.MetaApplication: "web"}),
		Checks: []catalog.Check{{Name: pick(random, "beat", "service:"+id), TTL: catalog.MinCheckInterval}},
	}

	return source.Service{Definition: d, Origin: id + ".hcl", Lasting: true, Drain: random.IntN(4) == 0}
}

func TestHostIndexAgreesWithAScan(t *testing.T) {
	t.Parallel()

	h, random := newTestHost(t), rand.New(rand.NewPCG(1, 2))
	c := testCall(t.Context(), testCaller(h.Server), "")

	var files []source.Service

	ids, checkIDs := map[string]bool{}, map[string]bool{}

	for step := range 100 {
		registered, id := h.registered().clone(), pick(random, "one", "two", "api-3", "Four/4")
		files = slices.DeleteFunc(slices.Clone(files), func(s source.Service) bool { return s.Definition.ID == id })
		delete(registered, registrationKey("default", id))

		switch choice := random.IntN(5); {
		case choice < 2:
			r := ttlRegistration(pick(random, "api", "Web"), id, pick(random, "service:"+id, "Check/"+id))
			registered.put(r.key(), r)
		case choice < 4 && id == consul.InstanceID(id):
			file := randomFile(random, id)
			file.Definition.Port = 8000 + uint16(id[1])
			// Where these addresses respond depends on the viewer and on the mesh address.
			file.Published = map[string]string{source.PortKey(file.Definition.Port, catalog.ProtocolTCP): pick(random, "127.0.0.1:80", "192.0.2.1:80")}
			files = append(files, file)
		}

		h.apply(t, files, registered)

		address := pick(random, "192.0.2.1:7443", "192.0.2.2:7443")
		h.host.MeshAddress = func() string { return address }
		c.RemoteAddr = pick(random, "127.0.0.1:1", "192.0.2.3:1")

		incremental := h.hosted
		h.hosted = newHostIndex(&h.host)
		all := h.locals(c, withChecks)
		h.hosted = incremental

		compare := func(what string, got []local, match func(local) bool) {
			keep := func(all []local) []local {
				return slices.DeleteFunc(append([]local{}, all...), func(l local) bool { return !match(l) })
			}

			if !reflect.DeepEqual(keep(got), keep(all)) {
				t.Fatalf("step %d, %s: got %+v, want %+v", step, what, got, keep(all))
			}
		}

		for _, l := range all {
			ids[l.service.ID] = true

			for id := range l.names {
				checkIDs[id] = true
			}
		}

		compare("all", h.locals(c, withChecks), func(local) bool { return true })

		if !slices.EqualFunc(all, h.locals(c, withoutChecks), func(a, b local) bool { return reflect.DeepEqual(a.service, b.service) }) {
			t.Fatalf("step %d: leaving out the checks changed a service", step)
		}

		for id := range ids {
			compare(id, localsWithID(h.Server, c, id), func(l local) bool { return l.service.ID == id })
		}

		for id := range checkIDs {
			compare(id, localsForCheck(h.Server, c, id), func(l local) bool { return l.names[id] != "" })
		}

		web := catalog.Name{Namespace: "default", Name: "web"}
		compare("web", localsNamed(h.Server, c, web), func(l local) bool { return cmp.Or(l.listedRef, l.ref) == web })

		if loaded := check.Must(newSavedRegistrations(h.host.Dir).load(h.host.Log)); encode(loaded) != encode(registered) {
			t.Fatalf("step %d: loaded %s, want %s", step, encode(loaded), encode(registered))
		}
	}
}

func encode(all registrations) string { return string(check.Must(json.Marshal(all))) }

func TestOneRegistrationTouchesNoOthers(t *testing.T) {
	t.Parallel()

	h, all := newTestHost(t), registrations{}

	add := func(id string) {
		r := ttlRegistration("api", id, "service:"+id)
		all.put(r.key(), r)
	}

	for id := range 100 {
		add(fmt.Sprint("other-", id))
	}

	h.apply(t, nil, all)
	others, file := h.hosted.all(), check.Must(h.host.Dir.Read(registrationsFile))

	all = all.clone()
	add("own")
	h.apply(t, nil, all)

	written := check.Must(os.Stat(h.host.Dir.Path(registrationsJournal))).Size()
	if written > int64(len(file)/50) || !slices.Equal(file, check.Must(h.host.Dir.Read(registrationsFile))) {
		t.Errorf("wrote %d bytes to the journal, or rewrote the file of %d bytes", written, len(file))
	}

	found := localsForCheck(h.Server, testCall(t.Context(), testCaller(h.Server), ""), "service:own")
	if len(found) != 1 || h.built != 1 || !slices.Equal(h.hosted.all()[:len(others)], others) {
		t.Errorf("found %d instances after building %d, or indexed the others again", len(found), h.built)
	}

	housekeep(t.Context(), h.Server)

	if string(check.Must(h.host.Dir.Read(registrationsFile))) != encode(all) {
		t.Error("the file that release 0.7.0 reads still lacks a registration")
	}
}

func TestDamagedJournalLosesOnlyOneChange(t *testing.T) {
	t.Parallel()

	h, all := newTestHost(t), registrations{}

	for _, id := range []string{"in-file", "damaged", "later"} {
		r := ttlRegistration("api", id, "service:"+id)
		all = all.clone()
		all.put(r.key(), r)
		check.NoError(t, h.store(all))
	}

	path := h.host.Dir.Path(registrationsJournal)
	check.NoError(t, os.WriteFile(path, bytes.Replace(check.Must(os.ReadFile(path)), []byte("damaged"), []byte("damagex"), 1), 0o600))

	var log bytes.Buffer

	loaded := check.Must(newSavedRegistrations(h.host.Dir).load(slog.New(slog.NewTextHandler(&log, nil))))
	delete(all, "default/damaged")

	if encode(loaded) != encode(all) || !strings.Contains(log.String(), "level=ERROR") {
		t.Errorf("loaded %s, and logged %q", encode(loaded), &log)
	}
}
