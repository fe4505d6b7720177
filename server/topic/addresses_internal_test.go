package topic

import (
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net/netip"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
)

func TestAddressesMatchAFullRebuild(t *testing.T) {
	t.Parallel()

	st := state.New(store.NewMemory(), slog.New(slog.DiscardHandler))
	go st.Run(t.Context()) //nolint:errcheck // it ends with the test

	update := func(fn func(*state.Tx) error) {
		if _, err := st.Update(t.Context(), fn); err != nil {
			t.Fatal(err)
		}
	}
	update(func(tx *state.Tx) error {
		return state.AddressPools.Put(tx, state.Singleton{}, state.AddressPool{Generation: tx.Snapshot().Position().Generation})
	})

	rebuilt := func() *directory {
		d := &directory{view: &view{snapshot: st.Snapshot()}, set: newItemset()}
		d.fillAddresses()

		return d
	}
	followed, random := rebuilt(), rand.New(rand.NewPCG(1, 2))

	for step := range 300 {
		for range 1 + random.IntN(3) {
			address, action := netip.AddrFrom4([4]byte{198, 18, 0, byte(random.IntN(5))}), random.IntN(4)
			record := state.VirtualAddress{Service: catalog.Name{Namespace: "shop", Name: fmt.Sprint("svc-", random.IntN(3))}}

			update(func(tx *state.Tx) error {
				switch action {
				case 0:
					state.VirtualAddresses.Delete(tx, address)
					return nil
				case 1:
					record.Released = time.Now()
				}

				return state.VirtualAddresses.Put(tx, address, record)
			})
		}

		from := followed.snapshot
		newest, changes, _ := st.Changes(from)
		followed.snapshot = newest
		followed.touchAddresses(from, changes)

		if want := rebuilt().set; followed.set.digest != want.digest || want.get(itemRanges) == nil {
			t.Fatalf("step %d: the topic differs from a full rebuild", step)
		}
	}
}
