package xds

import (
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"net/netip"
	"time"

	corepb "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/anypb"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/envoy"
)

// A Type is the type URL of an xDS resource.
type Type string

// The types.
const (
	Secrets   Type = "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.Secret"
	Clusters  Type = "type.googleapis.com/envoy.config.cluster.v3.Cluster"
	Endpoints Type = "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment"
	Filters   Type = "type.googleapis.com/envoy.config.core.v3.TypedExtensionConfig"
	Listeners Type = "type.googleapis.com/envoy.config.listener.v3.Listener"
	Routes    Type = "type.googleapis.com/envoy.config.route.v3.RouteConfiguration"
)

// Resources holds xDS resources by type and name. They must not be modified.
type Resources map[Type]map[string]proto.Message

func (r Resources) add(t Type, name string, m proto.Message) {
	if r[t] == nil {
		r[t] = map[string]proto.Message{}
	}
	r[t][name] = m
}

// Input holds everything that a translation depends on.
type Input struct {
	// Plan must be valid.
	Plan proxy.Config
	// Leaves are the host's leaf certificates.
	Leaves []*ca.Leaf
	// Now is the current time, used to omit expired entries.
	Now time.Time
	// IPv4Only indicates that the host has no IPv6, so wildcard listeners must not use it.
	IPv4Only bool
	// Addresses are the host's IP addresses, starting with its mesh address. Calls from ingress gateways reach applications from one of them.
	Addresses []netip.Addr
}

// Translation is a plan converted to Envoy resources.
type Translation struct {
	Resources Resources
	// Until is when an intention next expires and open connections must be reevaluated. Zero means never. Envoy itself denies new traffic from
	// then on.
	Until time.Time

	// access holds the allowed callers of each filter chain on the mesh port, by chain name.
	access map[string]access
}

// Translate converts a plan to Envoy resources. It is a pure function. It omits whatever [envoy.Reduce] removes, and the ports and upstreams
// of services without a leaf certificate.
func Translate(in Input) (*Translation, error) {
	t := newTranslator(in)
	for _, l := range t.plan.Listeners {
		if l.Kind == proxy.ListenMesh {
			t.meshListener(l)
		} else {
			t.upstreamListener(l)
		}
	}
	if err := errors.Join(t.errs...); err != nil {
		return nil, fmt.Errorf("translate the proxy configuration for Envoy: %w", err)
	}
	return &t.out, nil
}

type translator struct {
	in       Input
	plan     proxy.Config // reduced
	leaves   map[spiffe.ID]*ca.Leaf
	clusters map[string]*proxy.Cluster
	// proxyless indicates that the resources are for a gRPC client.
	proxyless bool

	out  Translation
	errs []error
}

func newTranslator(in Input) *translator {
	t := &translator{
		in: in, leaves: map[spiffe.ID]*ca.Leaf{}, clusters: map[string]*proxy.Cluster{},
		out: Translation{Resources: Resources{}, access: map[string]access{}},
	}
	t.plan, _ = envoy.Reduce(in.Plan) // the agent reports the gaps
	for _, leaf := range in.Leaves {
		t.leaves[leaf.ID()] = leaf
	}
	for i := range t.plan.Clusters {
		t.clusters[t.plan.Clusters[i].Name] = &t.plan.Clusters[i]
	}
	return t
}

func (t *translator) check(err error) {
	if err != nil {
		t.errs = append(t.errs, err)
	}
}

// pack marshals m deterministically, so that a hash of the bytes can serve as a version.
func pack(m proto.Message) (*anypb.Any, error) {
	packed := &anypb.Any{}
	return packed, anypb.MarshalFrom(packed, m, proto.MarshalOptions{Deterministic: true})
}

func (t *translator) pack(m proto.Message) *anypb.Any {
	packed, err := pack(m)
	t.check(err)
	return packed
}

func (t *translator) extension(name string, m proto.Message) *corepb.TypedExtensionConfig {
	return &corepb.TypedExtensionConfig{Name: name, TypedConfig: t.pack(m)}
}

// discovered adds a filter's configuration as a separate resource, so that it can change without a listener update, which would make Envoy
// close connections.
func (t *translator) discovered(name string, m proto.Message) *corepb.ExtensionConfigSource {
	filter := t.extension(name, m)
	t.out.Resources.add(Filters, name, filter)
	return &corepb.ExtensionConfigSource{ConfigSource: t.ads(), TypeUrls: []string{filter.GetTypedConfig().GetTypeUrl()}}
}

// ads returns the config source for the aggregated stream.
func (*translator) ads() *corepb.ConfigSource {
	return &corepb.ConfigSource{ConfigSourceSpecifier: &corepb.ConfigSource_Ads{Ads: &corepb.AggregatedConfigSource{}}}
}

func (t *translator) address(hostPort string) *corepb.Address {
	every := len(hostPort) > 0 && hostPort[0] == ':'
	if every && t.in.IPv4Only {
		hostPort = "0.0.0.0" + hostPort
	} else if every {
		hostPort = "[::]" + hostPort
	}
	at, err := netip.ParseAddrPort(hostPort)
	t.check(err)
	return &corepb.Address{Address: &corepb.Address_SocketAddress{SocketAddress: &corepb.SocketAddress{
		Address: at.Addr().String(), PortSpecifier: &corepb.SocketAddress_PortValue{PortValue: uint32(at.Port())}, Ipv4Compat: every && at.Addr().Is6(),
	}}}
}

// digest returns a short hash that is still long enough to resist accidental and deliberate collisions.
func digest(data []byte) string {
	sum := sha256.Sum256(data)
	return hex.EncodeToString(sum[:16])
}

func serviceOf(id spiffe.ID) catalog.Name {
	return catalog.Name{Namespace: id.Namespace, Name: id.Name}
}

func count(n int) *wrapperspb.UInt32Value { return wrapperspb.UInt32(uint32(n)) } //nolint:gosec // plans are validated

// unlessOff returns nil for 0.
func unlessOff(d time.Duration) *durationpb.Duration {
	if d <= 0 {
		return nil
	}
	return durationpb.New(d)
}

// keepalive returns mesh-proxy's settings, with which an idle connection survives an outage of ten minutes.
func keepalive() *corepb.TcpKeepalive {
	return &corepb.TcpKeepalive{KeepaliveTime: count(10), KeepaliveInterval: count(5), KeepaliveProbes: count(127)}
}
