package peering

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/tests/testutil/check"
)

func liveListing() *listing {
	w := &wire{}
	w.heard.Store(new(time.Now().Add(time.Hour)))

	return newListing("stream", w, &progress{began: time.Now().Add(time.Hour)})
}

// stageOn stages an instance on a host address, or its removal if the address is empty.
func stageOn(l *listing, id int, address string) {
	const format = `{"instance":{"service":"api","node":"vm","id":"%d","mesh_address":"%s:7443","ports":[{"name":"http","port":80}]}}`

	var value []byte
	if address != "" {
		value = fmt.Appendf(nil, format, id, address)
	}

	l.stage(catalog.InstanceKey{Service: catalog.Name{Namespace: "default", Name: "api"}, Node: "vm", ID: strconv.Itoa(id)}, value)
}

// A listingReader keeps a copy of the instances' addresses, as an agent does.
type listingReader struct {
	cursor    string
	addresses map[catalog.InstanceKey]string
}

func (r *listingReader) refresh(l *listing) {
	update := check.Must(l.read(peers.ListingRequest{Cursor: r.cursor}, []string{"10.2.0.0/16"}))
	if r.cursor = update.Cursor; update.Full {
		r.addresses = map[catalog.InstanceKey]string{}
	}

	for _, change := range update.Changes {
		delete(r.addresses, change.Key)

		if change.Value != nil {
			r.addresses[change.Key] = change.Value.Instance.MeshAddress
		}
	}
}

func TestListingCursorsOfAnyAge(t *testing.T) {
	t.Parallel()

	l, random := liveListing(), rand.New(rand.NewPCG(1, 2))
	addresses := []string{"", "10.2.0.1", "10.2.0.2", "10.9.0.1", "not an address"}
	readers := map[int]*listingReader{1: {}, 7: {}, 100: {}, 700: {}} // by the commits between refreshes

	for commit := range 1401 {
		for range 10 {
			stageOn(l, random.IntN(40), addresses[random.IntN(len(addresses))])
		}
		l.commit()

		var fresh listingReader
		fresh.refresh(l)

		for interval, reader := range readers {
			if commit%interval != 0 {
				continue
			}
			if reader.refresh(l); !maps.Equal(reader.addresses, fresh.addresses) {
				t.Fatalf("commit %d, interval %d: got %v, want %v", commit, interval, reader.addresses, fresh.addresses)
			}
		}
	}
}

// Heartbeats can keep arriving while a listing falls behind.
func TestListingNeedsARecentPong(t *testing.T) {
	t.Parallel()

	const now = time.Hour

	for _, tt := range []struct {
		name      string
		ping, age time.Duration
		served    bool
	}{
		{"no pong", 0, 0, false},
		{"a recent ping", now, 0, true},
		{"a backlog", now - maxListingLag, 0, false},
		{"a server that is behind its own cluster", now, maxListingLag, false},
		{"a negative age", now - maxListingLag, -time.Hour, false},
		{"a ping from the future", 2 * now, maxListingLag, false},
	} {
		synctest.Test(t, func(t *testing.T) {
			l := liveListing()
			l.progress.began = time.Now().Add(-now)
			l.commit()
			l.progress.confirm(tt.ping, tt.age)

			for _, request := range []peers.ListingRequest{{}, {StatusOnly: true}} {
				update, err := l.read(request, nil)
				if (err == nil) != tt.served || update.Lease > maxListingLag {
					t.Errorf("%s: got a lease of %s, and %v", tt.name, update.Lease, err)
				}
			}
		})
	}
}

// Every agent repeats this read twice a second, so its cost must not depend on the listing's size.
func BenchmarkListingReadOfOneChange(b *testing.B) {
	l := liveListing()
	for id := range maxListingInstances {
		stageOn(l, id, "10.2.0.1")
	}
	l.commit()

	var reader listingReader
	reader.refresh(l)
	before := reader.cursor

	stageOn(l, 0, "10.2.0.2")
	l.commit()

	for b.Loop() {
		reader.cursor = before
		reader.refresh(l)
	}
}
