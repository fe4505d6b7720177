package consul

import (
	"errors"

	"github.com/meshd/meshd/catalog"
)

// ErrNotLoaded means that the servers have not sent the catalog yet.
var ErrNotLoaded = errors.New("the catalog has not been received from a server yet")

// A Target is a usable instance as Consul's DNS interface lists it.
type Target struct {
	// Host is an IP address or a hostname, which may be malformed. Port is 0 if the instance has none.
	catalog.Location
	// Node is the name of the instance's node if that name resolves to Host, and otherwise empty.
	Node string
	// Tags must not be modified.
	Tags   []string
	Weight uint16
}
