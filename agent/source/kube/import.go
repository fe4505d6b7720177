package kube

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/internal/platform/kube"
)

const (
	// optIn is the label that opts a service in to the mesh. It is used as a label selector on the API server.
	optIn = source.Prefix + "enable=true"
	// maxImported is below the number of instances that a node may register.
	maxImported = 2000
	// originPrefix, followed by "NAMESPACE/NAME", is an instance's origin.
	originPrefix = "Kubernetes service "
	// gap is the minimum time between two published states.
	gap = 100 * time.Millisecond
)

// Host provides the agent state that an Importer depends on.
type Host interface {
	// Earlier returns what this source reported to the previous process.
	Earlier() source.State
	// Node returns the node's record, or false if the servers haven't sent it yet.
	Node() (catalog.Node, bool)
	// Changed returns a channel that is closed when the record may have changed.
	Changed() <-chan struct{}
}

// Importer is the source of the instances imported from a cluster. It implements source.Source.
type Importer struct {
	source.Latest
	cfg      Config
	host     Host
	changed  changes.Signal
	services []*kube.Mirror[kube.Service]
	slices   []*kube.Mirror[kube.EndpointSlice]
}

// NewImporter returns an Importer for a valid Config.
func NewImporter(cfg Config, host Host) *Importer {
	i := &Importer{cfg: cfg, host: host}
	for _, name := range cfg.Watch {
		namespace := strings.TrimPrefix(name, "*")
		i.services = append(i.services, kube.NewMirror[kube.Service](cfg.Connection,
			kube.Collection{Group: "/api/v1", Namespace: namespace, Resource: "services", Labels: optIn}, i.changed.Announce))
		// Don't select by optIn: only slices that Kubernetes creates inherit their service's labels.
		i.slices = append(i.slices, kube.NewMirror[kube.EndpointSlice](cfg.Connection,
			kube.Collection{Group: "/apis/discovery.k8s.io/v1", Namespace: namespace, Resource: "endpointslices"}, i.changed.Announce))
	}
	return i
}

// Name is the name of the source.
const Name = "kubernetes"

// Name implements source.Source.
func (*Importer) Name() string { return Name }

// Run implements source.Source.
func (i *Importer) Run(ctx context.Context) error {
	var running sync.WaitGroup
	defer running.Wait()
	for n := range i.services {
		running.Go(func() { i.services[n].Run(ctx) })
		running.Go(func() { i.slices[n].Run(ctx) })
	}
	running.Go(func() {
		var mayRun []string
		var had bool
		_ = changes.Follow(func(context.Context) { // most changes on the host are unrelated
			if node, ok := i.host.Node(); ok != had || !slices.Equal(node.Services, mayRun) {
				mayRun, had = node.Services, ok
				i.changed.Announce()
			}
		}, i.host.Changed)(ctx)
	})
	return changes.Follow(func(ctx context.Context) {
		i.publish()
		select {
		case <-ctx.Done():
		case <-time.After(gap):
		}
	}, i.changed.Next)(ctx)
}

// gather returns the objects of the namespaces that have been read completely. For other namespaces, it returns the previous
// process's instances: a missing or forbidden namespace must neither lose its instances nor hold up the rest.
func (i *Importer) gather() (services map[string]kube.Service, parts map[string]kube.EndpointSlice, kept []source.Service, failure error) {
	services, parts = map[string]kube.Service{}, map[string]kube.EndpointSlice{}
	for n, namespace := range i.cfg.Watch {
		some, err := i.services[n].Objects()
		theirs, other := i.slices[n].Objects()
		failure = cmp.Or(failure, err, other)
		if some != nil && theirs != nil {
			maps.Copy(services, some)
			maps.Copy(parts, theirs)
			continue
		}
		for _, s := range i.host.Earlier().Services {
			if namespace == "*" || strings.HasPrefix(s.Origin, originPrefix+namespace+"/") {
				kept = append(kept, s)
			}
		}
	}
	return services, parts, kept, failure
}

func (i *Importer) publish() {
	node, known := i.host.Node()
	if !known {
		return
	}
	services, parts, kept, failure := i.gather()
	slicesOf := map[string][]kube.EndpointSlice{}
	for _, key := range slices.Sorted(maps.Keys(parts)) {
		of := parts[key].Metadata.Namespace + "/" + parts[key].Metadata.Labels.Service
		slicesOf[of] = append(slicesOf[of], parts[key])
	}
	state := source.State{Services: kept}
	if failure != nil {
		state.SetError(i.cfg.Classify(failure, "Kubernetes", "catalog.kubernetes",
			"list and watch access to services and endpointslices in each watched namespace"))
	}
	owners := map[catalog.Name]string{}
	for _, key := range byAge(services) {
		t := translation{cfg: i.cfg, service: services[key], origin: originPrefix + key}
		instances, problems := t.instances(slicesOf[key])
		state.Problems = append(state.Problems, problems...)
		switch name := t.name(); {
		case len(instances) == 0:
		case !node.MayRun(name):
			state.Problems = append(state.Problems, fmt.Sprintf("%s: node %s is not allowed to run %s: add the service to the node's allowed services", t.origin, node.Name, name.Short()))
		case owners[name] != "":
			state.Problems = append(state.Problems, fmt.Sprintf("%s: %s also maps to the mesh name %s: rename one of them with the %sservice annotation", t.origin, owners[name], name.Short(), source.Prefix))
		case len(state.Services)+len(instances) > maxImported:
			state.Problems = append(state.Problems, fmt.Sprintf("%s: importing it would exceed the limit of %d instances per host: split the namespaces across hosts", t.origin, maxImported))
		default:
			state.Services, owners[name] = append(state.Services, instances...), key
		}
	}
	slices.Sort(state.Problems)
	slices.SortFunc(state.Services, func(a, b source.Service) int { return cmp.Compare(source.Key(a.Definition), source.Key(b.Definition)) })
	i.Publish(state)
}

// byAge returns the services' keys, oldest first, so that a new service can't take an older one's name or its share of the limit.
func byAge(services map[string]kube.Service) []string {
	return slices.SortedFunc(maps.Keys(services), func(a, b string) int {
		return cmp.Or(cmp.Compare(services[a].Metadata.CreationTimestamp, services[b].Metadata.CreationTimestamp), cmp.Compare(a, b))
	})
}
