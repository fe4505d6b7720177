package consul

import (
	"cmp"
	"encoding/json"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/catalog"
)

// Listed holds the fields of a Consul service that an instance has no place for, or that exceed its limits. Agents of different
// versions exchange it as catalog.Listing.Consul, so its JSON must stay compatible.
type Listed struct {
	ID   string          `json:"id,omitempty"`
	Name string          `json:"name,omitempty"`
	Kind api.ServiceKind `json:"kind,omitempty"`
	// Address and Port are where the registration says that the application responds. They may be malformed.
	Address    string           `json:"address,omitempty"`
	Port       int              `json:"port,omitzero"`
	SocketPath string           `json:"socket_path,omitempty"`
	Weights    api.AgentWeights `json:"weights,omitzero"`
	// Meta holds the pairs that the instance's own metadata lacks.
	Meta              map[string]string                   `json:"meta,omitempty"`
	TaggedAddresses   map[string]api.ServiceAddress       `json:"tagged_addresses,omitempty"`
	EnableTagOverride bool                                `json:"enable_tag_override,omitzero"`
	Native            bool                                `json:"native,omitzero"`
	Locality          *api.Locality                       `json:"locality,omitzero"`
	Proxy             *api.AgentServiceConnectProxyConfig `json:"proxy,omitzero"`
	// Maintenance is the reason that the service is in maintenance mode, if it is.
	Maintenance string `json:"maintenance,omitempty"`
	// SidecarTags, if not empty, replace the service's tags in queries for Connect instances.
	SidecarTags []string `json:"sidecar_tags,omitempty"`
	// Checks are keyed by their names in the mesh.
	Checks map[string]ListedCheck `json:"checks,omitempty"`
}

// A ListedCheck describes a check as it was registered.
type ListedCheck struct {
	ID    string `json:"id"`
	Name  string `json:"name,omitempty"`
	Notes string `json:"notes,omitempty"`
	Type  string `json:"type,omitempty"`
}

// ListedOf decodes the Consul fields of a listing. Fields that are missing or malformed are zero.
func ListedOf(l catalog.Listing) (listed Listed) {
	_ = json.Unmarshal(l.Consul, &listed)
	return listed
}

// Listing returns the listing for a definition that holds as much of the given tags and of l.Meta as fits.
func (l Listed) Listing(d catalog.Definition, tags []string) (listing catalog.Listing) {
	if !slices.Equal(tags, d.Tags) {
		listing.Tags = tags
	}
	l.Meta = maps.Clone(l.Meta)
	maps.DeleteFunc(l.Meta, func(key, value string) bool {
		own, has := d.Meta[key]
		return has && own == value
	})
	listing.Consul, _ = json.Marshal(l) // every value was decoded from JSON
	return listing
}

// WithMaintenance returns a listing with the reason for a maintenance, unless it already has one.
func WithMaintenance(l catalog.Listing, reason string) catalog.Listing {
	listed := ListedOf(l)
	listed.Maintenance = cmp.Or(listed.Maintenance, reason)
	l.Consul, _ = json.Marshal(listed) // every value was decoded from JSON

	return l
}

// FileListing returns the listing of a service from a file. With consul_health, it is listed like a registration.
func FileListing(d catalog.Definition) catalog.Listing {
	l := Listed{Port: markedPort(d), Weights: markedWeights(d)}

	switch {
	case d.ConsulHealth:
		l.ID = cmp.Or(d.Meta[MetaID], d.InstanceID())
		l.Checks = map[string]ListedCheck{}

		for _, c := range d.Checks {
			l.Checks[c.Name] = ListedCheck{ID: c.Name, Name: c.Name, Type: string(c.Kind())}
		}
	case l.Port == 0 && l.Weights.Passing == 0:
		return catalog.Listing{}
	}

	return l.Listing(d, d.Tags)
}

// markedPort returns the port in MetaPort, or 0 if that is missing or invalid.
func markedPort(d catalog.Definition) int {
	port, err := strconv.ParseUint(d.Meta[MetaPort], 10, 16)
	if err != nil {
		return 0
	}

	return int(port)
}

// markedWeights returns the weights in MetaWeights, or zero weights if those are missing or invalid.
func markedWeights(d catalog.Definition) api.AgentWeights {
	first, second, _ := strings.Cut(d.Meta[MetaWeights], ",")

	passing, errPassing := strconv.ParseUint(first, 10, 16)
	warning, errWarning := strconv.ParseUint(second, 10, 16)
	if errPassing != nil || errWarning != nil || passing == 0 {
		return api.AgentWeights{}
	}

	return api.AgentWeights{Passing: int(passing), Warning: int(warning)}
}

// maxTags is the number of tags that an instance can have.
const maxTags = 64

// FitTags returns the tags that an instance of the mesh can have.
func FitTags(tags []string) (fit []string) {
	for _, tag := range tags {
		if len(fit) < maxTags && !slices.Contains(fit, tag) && (catalog.Definition{Name: "x", Tags: []string{tag}}).Validate() == nil {
			fit = append(fit, tag)
		}
	}
	return fit
}

// FitMeta merges as many pairs as an instance of the mesh can have. Earlier maps take precedence.
func FitMeta(all ...map[string]string) map[string]string {
	d := catalog.Definition{Name: "x", Meta: map[string]string{}}
	for _, meta := range all {
		for _, key := range slices.Sorted(maps.Keys(meta)) {
			if _, has := d.Meta[key]; has {
				continue
			}
			if d.Meta[key] = meta[key]; d.Validate() != nil {
				delete(d.Meta, key)
			}
		}
	}
	return d.Meta
}
