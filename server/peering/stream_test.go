package peering_test

import (
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/server/peering"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/tests/testutil/check"
)

func ref(name string) catalog.Name { return catalog.Name{Namespace: "default", Name: name} }

// datacenters returns two paired meshes. The second exports and lists everything to the first.
func datacenters(t *testing.T) (near, far *mesh) {
	t.Helper()

	near, far = newMesh(t, "a", nil), newMesh(t, "b", nil)
	far.join(near.token("other", 0), "")

	near.write(func(tx *state.Tx) error {
		return state.Peers.Put(tx, "other", peers.Peer{Name: "other", Datacenter: true, ListedRanges: []string{"10.2.0.0/16"}})
	})
	far.write(func(tx *state.Tx) error {
		export := peers.Export{Name: peers.AllServices, To: []string{"other"}, ListTo: []string{"other"}}
		return state.Exports.Put(tx, ref(peers.AllServices), export)
	})

	return near, far
}

func (m *mesh) connect() {
	var leader sync.WaitGroup
	leader.Go(func() { _ = m.Lead(m.t.Context()) })
	m.t.Cleanup(leader.Wait)
}

// declare writes services with a number of ports.
func (m *mesh) declare(ports int, names ...string) {
	for chunk := range slices.Chunk(names, 50) {
		m.write(func(tx *state.Tx) (err error) {
			for _, name := range chunk {
				spec := catalog.Service{Name: name}
				for i := range ports {
					spec.Ports = append(spec.Ports, catalog.ServicePort{Name: fmt.Sprint("p", i), Default: i == 0})
				}
				err = errors.Join(err, state.Services.Put(tx, ref(name), spec))
			}
			return err
		})
	}
}

func (m *mesh) hasImport(name string) bool {
	_, ok := m.state.Snapshot().Import(state.ImportKey{Peer: "other", Service: ref(name)})
	return ok
}

// alerted reports whether an alert about the peer contains a text.
func (m *mesh) alerted(text string) bool {
	return strings.Contains(fmt.Sprint(peering.Alerts(m.state.Snapshot(), time.Now())), text)
}

func readUntil(t *testing.T, conn peering.Conn, match func(peering.Frame) bool) peering.Frame {
	t.Helper()

	for {
		if f := check.Must(conn.Read()); match(f) {
			return f
		}
	}
}

func TestListingDoesNotWaitForTheStore(t *testing.T) {
	t.Parallel()

	near, far := datacenters(t)
	conn := check.Must(far.Open(t.Context(), "other"))
	readUntil(t, conn, func(f peering.Frame) bool { return f.Listed })

	// Storing each version would take longer than any test may.
	near.ExhaustBudget("other", time.Second)
	for i := range 20_000 {
		instance := fmt.Sprintf(`{"node":"vm","id":"%d","address":"10.0.0.1:7443"}`, i)
		check.NoError(t, conn.Write(service("busy", instance), peering.Frame{Commit: true}))
	}

	check.NoError(t, conn.Write(
		service("last", ""), peering.Frame{Commit: true},
		listed("api-1", "10.2.0.1", ""), peering.Frame{ListingCommit: true}))

	check.Eventually(t, "the listing and the last commit", func() bool {
		ping := readUntil(t, conn, func(f peering.Frame) bool { return f.Ping != 0 }).Ping
		check.NoError(t, conn.Write(peering.Frame{Pong: ping}))

		return len(near.ReadListing(t.Context(), peers.ListingRequest{Peer: "other"}).Changes) == 1 && near.hasImport("last")
	})
}

func TestOneUpdateIsInFlight(t *testing.T) {
	t.Parallel()

	near, far := datacenters(t)
	near.write(func(tx *state.Tx) error {
		return state.Exports.Put(tx, ref("api"), peers.Export{Name: "api", To: []string{"other"}})
	})

	conn := check.Must(far.Open(t.Context(), "other"))
	check.NoError(t, conn.Write(peering.Frame{Listed: true}))
	first := readUntil(t, conn, func(f peering.Frame) bool { return f.Commit })

	near.declare(1, "api")
	near.declare(2, "api")

	// The site is sent by the same pass that would send the service.
	near.write(func(tx *state.Tx) error {
		return state.Peers.Put(tx, "other", peers.Peer{Name: "other", Advertise: []string{"10.0.0.1:7400"}})
	})

	readUntil(t, conn, func(f peering.Frame) bool {
		if !f.Service.IsZero() {
			t.Fatalf("got %s before the peer had read the previous update", f.Value)
		}
		if f.Site != nil {
			check.NoError(t, conn.Write(peering.Frame{Ping: 1}))
		}
		return f.Pong == 1
	})

	check.NoError(t, conn.Write(peering.Frame{Pong: first.Ping}))

	if f := readUntil(t, conn, func(f peering.Frame) bool { return !f.Service.IsZero() }); !strings.Contains(string(f.Value), "p1") {
		t.Errorf("got %s, want the latest version", f.Value)
	}
}

func TestExportBeyondTheLimitsIsWithheld(t *testing.T) {
	t.Parallel()

	near, far := datacenters(t)

	var names []string
	for i := range peers.MaxServices {
		names = append(names, fmt.Sprint("s", i))
	}

	far.declare(1, names...)
	far.connect()
	check.Eventually(t, "a full catalog", func() bool { return near.hasImport("s0") })

	remove := func(name string) {
		far.write(func(tx *state.Tx) error {
			state.Services.Delete(tx, ref(name))
			return nil
		})
	}

	far.declare(1, "extra")
	check.Eventually(t, "the alert about the new service", func() bool { return far.alerted("can't call extra") })

	remove("s0")
	check.Eventually(t, "the new service to take the room", func() bool {
		return !near.hasImport("s0") && near.hasImport("extra") && !far.alerted("can't call")
	})

	far.declare(5000, "s1") // more than a frame holds
	remove("s2")
	check.Eventually(t, "only the oversized service to be withheld", func() bool {
		return far.alerted("can't call s1") && !near.hasImport("s1") && !near.hasImport("s2") && near.hasImport("s3")
	})
}

func TestListingBeyondTheLimitsIsWithheld(t *testing.T) {
	t.Parallel()

	near, far := datacenters(t)

	instance := func(service string, id int) catalog.Instance {
		return catalog.Instance{
			Namespace: "default", Service: service, Node: "vm", ID: strconv.Itoa(id), MeshAddress: "10.2.0.1:7443",
			Ports: []catalog.InstancePort{{Name: "http", Port: 80}},
		}
	}
	register := func(i catalog.Instance) {
		far.write(func(tx *state.Tx) error { return state.Instances.Put(tx, i.Key(), i) })
	}
	expect := func(partial bool, want string) {
		t.Helper()

		check.Within(t, check.Timeout, "the listing", func() string {
			update := near.ReadListing(t.Context(), peers.ListingRequest{Peer: "other", Partial: partial})

			counts := map[string]int{}
			for _, change := range update.Changes {
				counts[change.Key.Service.Name]++
			}

			if got := fmt.Sprint(counts, update.Withheld, update.Unavailable); got != want {
				return fmt.Sprintf("got %q, want %q", got, want)
			}
			return ""
		})
	}

	register(instance("api", 0))
	register(instance("big", 0))
	far.connect()
	expect(true, "map[api:1 big:1] []")

	const bulky = 200
	for id := range bulky {
		i := instance("big", 1+id)
		i.Meta = map[string]string{"padding": strings.Repeat("x", 170<<10)}
		register(i)
	}

	register(instance("api", 1))
	expect(true, "map[api:2] [default/big]")
	expect(false, "map[] []it lists more than 50000 instances or 32 MiB")
	check.Eventually(t, "the alert", func() bool { return near.alerted("lookups of big fail") })

	for first := 0; first < bulky; first += 50 {
		far.write(func(tx *state.Tx) error {
			for id := range 50 {
				state.Instances.Delete(tx, instance("big", 1+first+id).Key())
			}
			return nil
		})
	}

	expect(false, "map[api:2 big:1] []")
}
