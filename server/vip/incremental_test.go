package vip_test

import (
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"net/netip"
	"runtime"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/server/state"
)

const large = "198.18.0.0/15"

func putService(tx *state.Tx, name string) error {
	definition := catalog.Definition{Name: name, Port: 80}
	return state.Services.Put(tx, definition.Ref(), definition.Service())
}

func (c *cluster) ownersInUse() (owners []string) {
	for _, rec := range state.VirtualAddresses.All(c.state.Snapshot()) {
		if rec.Value.Released.IsZero() {
			owners = append(owners, rec.Value.Owner().String())
		}
	}

	slices.Sort(owners)

	return owners
}

// randomChange changes one input of the addresses, or an address itself, as a previous leader could.
func randomChange(tx *state.Tx, random *rand.Rand) error {
	definition := catalog.Definition{Name: fmt.Sprint("svc-", random.IntN(3)), Port: 80}
	name, instance := definition.Ref(), definition.Instance(fmt.Sprint("vm-", random.IntN(2)), "10.0.0.1:7443")
	imported := state.ImportKey{Peer: "west", Service: name}

	switch random.IntN(12) {
	case 0, 1:
		return putService(tx, name.Name)
	case 2:
		state.Services.Delete(tx, name)
	case 3:
		return state.ImplicitServices.Put(tx, name, state.ImplicitService{Spec: definition.Service()})
	case 4:
		state.ImplicitServices.Delete(tx, name)
	case 5:
		return state.ServicePolicies.Put(tx, name, traffic.ServicePolicy{Name: name.Name, Roles: traffic.Roles{{Name: "primary"}}})
	case 6:
		state.ServicePolicies.Delete(tx, name)
	case 7:
		return state.Instances.Put(tx, instance.Key(), instance)
	case 8:
		state.Instances.Delete(tx, instance.Key())
	case 9:
		return state.Imports.Put(tx, imported, peers.Service{Spec: definition.Service()})
	case 10:
		state.Imports.Delete(tx, imported)
	default:
		address := netip.AddrFrom4([4]byte{198, 18, 0, byte(1 + random.IntN(3))})
		return state.VirtualAddresses.Put(tx, address, state.VirtualAddress{Service: name})
	}

	return nil
}

func TestANewLeaderFindsNothingToChange(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, random := newCluster(t, large), rand.New(rand.NewPCG(1, 2))

		for step := range 300 {
			for range 1 + random.IntN(4) {
				seed := random.Uint64() // a transaction may run again
				c.update(func(tx *state.Tx) error { return randomChange(tx, rand.New(rand.NewPCG(seed, 0))) })
				<-time.After(time.Duration(random.IntN(200)) * time.Millisecond)
			}

			<-time.After(time.Second)
			incremental, at := c.ownersInUse(), c.state.Snapshot().Position()

			if c.restart(large); c.state.Snapshot().Position() != at {
				t.Fatalf("step %d: %v had addresses, and a new leader gives them to %v", step, incremental, c.ownersInUse())
			}
		}
	})
}

func TestAbsentServiceKeepsItsAddress(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, api := newCluster(t, small), catalog.Definition{Name: "api", Port: 80}

		c.update(func(tx *state.Tx) error { return putService(tx, api.Name) })
		<-time.After(time.Second)

		c.update(func(tx *state.Tx) error {
			state.Services.Delete(tx, api.Ref())
			return state.ImplicitServices.Put(tx, api.Ref(), state.ImplicitService{Spec: api.Service(), Removed: time.Now()})
		})
		<-time.After(time.Second)

		if got := c.ownersInUse(); !slices.Equal(got, []string{"default/api"}) {
			t.Errorf("the addresses belong to %v", got)
		}
	})
}

// TestNewServiceCostsTheSameInALargeMesh doesn't run in parallel, because it counts the whole process's allocations.
func TestNewServiceCostsTheSameInALargeMesh(t *testing.T) {
	cost := func(services int) uint64 {
		least := uint64(math.MaxUint64)

		synctest.Test(t, func(t *testing.T) {
			c := newCluster(t, large)

			if _, err := c.state.UpdateAtAnySize(t.Context(), func(tx *state.Tx) (err error) {
				for i := range services {
					err = errors.Join(err, putService(tx, fmt.Sprint("svc-", i)))
				}
				return err
			}); err != nil {
				t.Fatal(err)
			}
			<-time.After(time.Second)

			for i := range 3 {
				var before, after runtime.MemStats
				runtime.ReadMemStats(&before)
				c.update(func(tx *state.Tx) error { return putService(tx, fmt.Sprint("new-", i)) })
				<-time.After(time.Second)
				runtime.ReadMemStats(&after)

				least = min(least, after.TotalAlloc-before.TotalAlloc)
			}

			if got := len(c.ownersInUse()); got != services+3 {
				t.Errorf("%d of %d services have an address", got, services+3)
			}
		})

		return least
	}

	if few, many := cost(100), cost(1000); many > 2*few {
		t.Errorf("a new service allocates %d bytes, and %d in a mesh of 10 times the size", few, many)
	}
}
