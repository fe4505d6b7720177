package appdial

import (
	"errors"
	"os"
	"sync"

	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/dial"
	"github.com/meshd/meshd/proxy/listen"
)

// ErrNoSeeds means that an application's network namespace can't be entered yet.
var ErrNoSeeds = errors.New("the agent has not provided sockets for the application's network namespace")

// Networks are the other network namespaces in which applications listen. The zero value has none.
type Networks struct {
	mu  sync.Mutex
	all map[[2]string]*network // by the names of the seeds
}

type network struct {
	*dial.Network
	seeds [2]*os.File
}

// SeedNames returns the names of the sockets that lead to an inbound's network, or the zero value for the proxy's own network.
func SeedNames(in proxy.Inbound) (names [2]string) {
	for i, l := range in.Seeds() {
		names[i] = l.Name
	}
	return names
}

// Update duplicates the seed sockets that inbounds need and closes the rest, because they keep their namespace alive. That also
// guarantees that a name can't refer to a different namespace while it is in the map.
func (n *Networks) Update(inbounds []proxy.Inbound, sockets map[string]*os.File) {
	n.mu.Lock()
	defer n.mu.Unlock()
	before := n.all
	n.all = map[[2]string]*network{}
	for _, in := range inbounds {
		names := SeedNames(in)
		switch {
		case names[1] == "" || n.all[names] != nil:
		case before[names] != nil:
			n.all[names] = before[names]
			delete(before, names)
		default:
			// Missing sockets arrive with a later update. Until then, requests fail with ErrNoSeeds.
			if seeds, err := duplicates(sockets[names[0]], sockets[names[1]]); err == nil {
				n.all[names] = &network{dial.NewNetwork(seeds[0], seeds[1]), seeds}
			}
		}
	}
	for _, gone := range before {
		gone.Close()
	}
}

func duplicates(a, b *os.File) (seeds [2]*os.File, err error) {
	if seeds[0], err = listen.Duplicate(a); err != nil {
		return seeds, err
	}
	if seeds[1], err = listen.Duplicate(b); err != nil {
		_ = seeds[0].Close()
	}
	return seeds, err
}

// Export adds duplicates of all seeds to sockets.
func (n *Networks) Export(sockets map[string]*os.File) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	for names, one := range n.all {
		seeds, err := duplicates(one.seeds[0], one.seeds[1])
		if err != nil {
			return err
		}
		sockets[names[0]], sockets[names[1]] = seeds[0], seeds[1]
	}
	return nil
}
