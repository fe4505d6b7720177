package consul

import (
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"regexp"
	"strings"

	"github.com/meshd/meshd/catalog"
)

// Instance meta keys for data that only Consul clients use. Consul's own keys can't contain
// a dot, so these never collide.
const (
	MetaPrefix  = "consul."
	MetaName    = MetaPrefix + "name"
	MetaID      = MetaPrefix + "id"
	MetaAddress = MetaPrefix + "address"
	MetaNative  = MetaPrefix + "native"
	// MetaPort is the port that the catalog and DNS list for a service file, if mesh calls go to another.
	MetaPort = MetaPrefix + "port"
	// MetaWeights is "PASSING,WARNING": the weights that they list for a service file, if those differ from its weight.
	MetaWeights = MetaPrefix + "weights"
	// MetaApplication is the name that the catalog and DNS list, if the instance's sidecar served another name.
	MetaApplication = MetaPrefix + "application"
)

// Instance meta keys for services that were imported from a live catalog. Their value is "true". The importer
// writes them to service files.
const (
	// MetaReplaceable lets a registration with the same name and ID replace a service from a file.
	MetaReplaceable = MetaPrefix + "replaceable"
	// MetaSidecar says that the file's address and port are where the service's sidecar delivered calls.
	MetaSidecar = MetaPrefix + "sidecar"
	// MetaDeregistered marks an instance that remains only to keep its file's upstreams open.
	MetaDeregistered = MetaPrefix + "deregistered"
)

// Instance meta keys that start an imported service in maintenance mode.
const (
	// MetaMaintenance is the reason for the maintenance, or MaintenanceEnded.
	MetaMaintenance = MetaPrefix + "maintenance"
	// MetaNodeMaintenance is the reason for the node's maintenance. As in Consul, each of the two ends separately.
	MetaNodeMaintenance = MetaPrefix + "node_maintenance"
	// MaintenanceEnded is the value of MetaMaintenance that ends both without the Consul API.
	MaintenanceEnded = "false"
)

// The meta key and value that mark services synced from the mesh into Consul. Consul's UI shows them.
const (
	MetaSource = "external-source"
	Source     = "meshd"
)

const maxName, maxID = 63, 128

var (
	notInLabel = regexp.MustCompile(`[^a-z0-9-]`)
	notInID    = regexp.MustCompile(`[^A-Za-z0-9_.:-]`)
)

// Label returns the mesh's form of a name: "Billing_API" becomes "billing-api". Several
// names can have one label.
func Label(name string) string {
	label := strings.Trim(notInLabel.ReplaceAllString(strings.ToLower(name), "-"), "-")
	if label == "" || len(label) > maxName {
		return Distinct(cmp.Or(label, "x"), name)
	}
	return label
}

// Distinct returns a name of at most 63 bytes: a prefix of text, followed by a hash of original.
func Distinct(text, original string) string {
	sum := sha256.Sum256([]byte(original))
	return text[:min(len(text), maxName-9)] + "-" + hex.EncodeToString(sum[:4])
}

// Name returns the mesh's name of a service.
func Name(namespace, service string) catalog.Name {
	return catalog.Name{Namespace: Label(cmp.Or(namespace, catalog.DefaultNamespace)), Name: Label(service)}
}

// InstanceID returns the mesh's form of a service ID. Distinct IDs never collide.
func InstanceID(id string) string { return fit(id, maxID) }

// CheckName returns the mesh's form of a check ID. Distinct IDs never collide.
func CheckName(id string) string { return fit(id, maxName) }

// IsCheckName reports whether a check in a service file can have a name.
func IsCheckName(name string) bool {
	return catalog.Check{Name: name, TTL: catalog.MinCheckInterval}.Validate() == nil
}

// NodeCheckName returns the name of a node check's copy in a service file that release 0.7.0 imported.
func NodeCheckName(id string, d catalog.Definition) string {
	return CheckName("node:" + id + ":" + d.InstanceID())
}

func fit(id string, limit int) string {
	if clean := notInID.ReplaceAllString(id, "-"); clean != id || len(id) > limit {
		return Distinct(clean, id)
	}
	return id
}

// CallerID is the ID of an instance that only gives a bridge a caller's identity. No application runs behind it.
const CallerID = "consul:caller"
