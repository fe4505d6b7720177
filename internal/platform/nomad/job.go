package nomad

import (
	"slices"
	"time"
)

// Job is the part of a Nomad job that matters to the mesh. It and the types below decode both the jobs that Nomad's API returns and the
// output of "nomad job run -output". Variables such as ${NOMAD_ALLOC_ID} are not interpolated.
type Job struct {
	ID, ParentID, Name, Namespace, Region, Type string
	Version                                     int
	Meta                                        map[string]string
	TaskGroups                                  []Group

	// Dispatched is set for a child of a parameterized job.
	Dispatched       bool
	ParameterizedJob struct{ MetaOptional []string }
}

// Group is a task group.
type Group struct {
	Name          string
	Meta          map[string]string
	Networks      []Network
	Services      []Service
	Tasks         []Task
	ShutdownDelay time.Duration
	Update        Update
	Consul        struct{ Namespace, Partition, Cluster string }
}

// Update is a group's update block. It is zero for a group without deployments.
type Update struct {
	HealthCheck                     string
	MinHealthyTime, HealthyDeadline time.Duration
	AutoRevert                      bool
}

// Network is a group's network block.
type Network struct {
	Mode                        string
	ReservedPorts, DynamicPorts []Port
}

// Port is a port in a network block or in an allocation. Value is the port on the host, and To is the port in the group's network if it
// is positive. Only an allocation has HostIP, and Value for a dynamic port.
type Port struct {
	Label, HostIP string
	Value, To     int
}

// Task is a task.
type Task struct {
	Name, Driver string
	// Kind is set on the tasks that Nomad adds for Connect, such as "connect-proxy:api".
	Kind      string
	Config    map[string]any
	Env, Meta map[string]string
	Services  []Service
	Templates []Template
	Lifecycle struct {
		Hook    string
		Sidecar bool
	}
}

// Template is a task's template block. EmbeddedTmpl is empty if the text comes from SourcePath.
type Template struct {
	SourcePath, DestPath, EmbeddedTmpl, LeftDelim, RightDelim string
}

// Service is a service block of a group or task.
type Service struct {
	Name, Provider, PortLabel, TaskName, Address, AddressMode string
	Tags, CanaryTags                                          []string
	Meta, CanaryMeta, TaggedAddresses                         map[string]string
	EnableTagOverride                                         bool
	Weights                                                   struct{ Passing, Warning int }
	Checks                                                    []Check
	Connect                                                   Connect
}

// Proxied reports whether Nomad would run Envoy for the service, as a sidecar or as a gateway.
func (s Service) Proxied() bool { return s.Connect.SidecarService != nil || s.Connect.Gateway != nil }

// Check is a service's check block.
type Check struct {
	Name, Type, PortLabel, AddressMode, OnUpdate, InitialStatus         string
	Protocol, Path, Method, Body                                        string
	Header                                                              map[string][]string
	GRPCService, TLSServerName                                          string
	Expose, GRPCUseTLS, TLSSkipVerify                                   bool
	Interval, Timeout                                                   time.Duration
	SuccessBeforePassing, FailuresBeforeWarning, FailuresBeforeCritical int
}

// Connect is a service's connect block. The zero value means that the service doesn't use Connect.
type Connect struct {
	Native         bool
	SidecarService *SidecarService
	SidecarTask    *SidecarTask
	Gateway        *Gateway
}

// SidecarService is a sidecar_service block.
type SidecarService struct {
	Port  string
	Tags  []string
	Meta  map[string]string
	Proxy Proxy
}

// SidecarTask is a sidecar_task block, which overrides parts of the task that would run Envoy.
type SidecarTask struct {
	Name, Driver string
	Config       map[string]any
}

// Proxy is the proxy block of a sidecar.
type Proxy struct {
	LocalServiceAddress string
	LocalServicePort    int
	Upstreams           []Upstream
	// Nomad's versions and endpoints differ in which of these names they use. Call ExposedPaths.
	Expose, ExposeConfig struct{ Paths, Path []ExposePath }
	TransparentProxy     *TransparentProxy
	Config               map[string]any
}

// ExposedPaths returns the paths in the expose block. Once a job is submitted, they include the paths of checks with expose = true.
func (p Proxy) ExposedPaths() (all []ExposePath) {
	for _, path := range slices.Concat(p.Expose.Paths, p.Expose.Path, p.ExposeConfig.Paths, p.ExposeConfig.Path) {
		if !slices.Contains(all, path) {
			all = append(all, path)
		}
	}
	return all
}

// ExposePath is an HTTP path that is reachable without mutual TLS. ListenerPort is a port label.
type ExposePath struct {
	Path, Protocol, ListenerPort string
	LocalPathPort                int
}

// Upstream is an upstreams block.
type Upstream struct {
	DestinationName, DestinationNamespace, DestinationPeer, DestinationPartition, DestinationType string
	Datacenter, LocalBindAddress, LocalBindSocketPath, LocalBindSocketMode                        string
	LocalBindPort                                                                                 int
	MeshGateway                                                                                   struct{ Mode string }
	Config                                                                                        map[string]any
}

// TransparentProxy is a transparent_proxy block.
type TransparentProxy struct {
	UID                                                    string
	OutboundPort                                           int
	ExcludeInboundPorts, ExcludeOutboundCIDRs, ExcludeUIDs []string
	ExcludeOutboundPorts                                   []int
	NoDNS                                                  bool
}

// Gateway is a gateway block. One of Ingress, Terminating and Mesh is set.
type Gateway struct {
	Proxy       GatewayProxy
	Ingress     *IngressGateway
	Terminating *TerminatingGateway
	Mesh        *struct{}
}

// GatewayProxy is the proxy block of a gateway.
type GatewayProxy struct {
	ConnectTimeout                                             time.Duration
	EnvoyGatewayBindTaggedAddresses, EnvoyGatewayNoDefaultBind bool
	EnvoyGatewayBindAddresses                                  map[string]GatewayAddress
	EnvoyDNSDiscoveryType                                      string
	Config                                                     map[string]any
}

// GatewayAddress is an address that a gateway listens on.
type GatewayAddress struct {
	Address string
	Port    int
}

// IngressGateway is an ingress block.
type IngressGateway struct {
	TLS       *GatewayTLS
	Listeners []IngressListener
}

// GatewayTLS is the tls block of an ingress gateway or of one of its services.
type GatewayTLS struct {
	Enabled                      bool
	TLSMinVersion, TLSMaxVersion string
	CipherSuites                 []string
	SDS                          *struct{ ClusterName, CertResource string }
}

// IngressListener is a listener block of an ingress gateway.
type IngressListener struct {
	Port     int
	Protocol string
	Services []IngressService
}

// IngressService is a service that an ingress listener forwards to.
type IngressService struct {
	Name                                                      string
	Hosts                                                     []string
	TLS                                                       *GatewayTLS
	RequestHeaders, ResponseHeaders                           *HeaderModifiers
	MaxConnections, MaxPendingRequests, MaxConcurrentRequests int
}

// HeaderModifiers is a request_headers or response_headers block.
type HeaderModifiers struct {
	Add, Set map[string]string
	Remove   []string
}

// TerminatingGateway is a terminating block.
type TerminatingGateway struct{ Services []LinkedService }

// LinkedService is a service outside the mesh that a terminating gateway connects to.
type LinkedService struct{ Name, CAFile, CertFile, KeyFile, SNI string }
