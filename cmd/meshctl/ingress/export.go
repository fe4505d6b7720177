package ingress

import (
	"cmp"
	"embed"
	"net"
	"net/http"
	"net/netip"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"text/template"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/tlscert"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/proxy"
)

//go:embed *.tmpl
var templates embed.FS

// plainPath matches paths that need no quoting in nginx or HAProxy.
var plainPath = regexp.MustCompile(`^/[\w./@+-]+$`)

// An edge is the template data for one nginx or HAProxy.
type edge struct {
	Service catalog.Name
	// Prefix is prepended to every name, so that the files for several services can be loaded together.
	Prefix            string
	Listen, Cert, Key string
	Backends          []backend
	Sites             []site
}

// A backend is an upstream of the edge's service.
type backend struct {
	Name    string
	Service catalog.Name
	Port    string
	// Address is host:port, or the path of a unix socket.
	Address         string
	Unix, TCP, GRPC bool
}

// Unmarkable reports whether the mesh would take a backend's visitors for localhost. A TCP session is marked by an IPv4 source address.
func (b backend) Unmarkable() bool {
	address, _ := netip.ParseAddrPort(b.Address) // a path leaves it zero

	return b.TCP && !address.Addr().Is4()
}

// A site routes a hostname, which may start with "*.", to a backend.
type site struct {
	Host    string
	Backend backend
}

// Suffix is ".example.com" for "*.example.com", and "" for an exact name.
func (s site) Suffix() string {
	if suffix, ok := strings.CutPrefix(s.Host, "*"); ok {
		return suffix
	}
	return ""
}

func exportCommand(a *cli.App) *cobra.Command {
	var (
		e     edge
		agent cli.Agent
		hosts []string
	)
	c := &cobra.Command{
		Use: "export nginx|haproxy SERVICE", Short: "Generate nginx or HAProxy configuration for calling the mesh",
		Long: `Print configuration that lets an nginx or HAProxy on this host forward traffic into
the mesh. SERVICE is the name of that nginx or HAProxy in the mesh. The output has a
backend for each of its upstreams and a site (virtual host) for each --host.

Run this command on the same host, because it queries the local agent. The backends
are local ports, so the configuration stays valid as instances come and go.`,
		Example: `  meshctl ingress export nginx front --host shop.example.com=web --cert /etc/ssl/shop.pem
  meshctl ingress export haproxy front --host shop.example.com=web --listen 8080`,
		Args: cli.Exactly(2, "nginx or haproxy, and SERVICE"), ValidArgs: []string{"nginx", "haproxy"},
		RunE: func(cmd *cobra.Command, args []string) (err error) {
			if e.Service, err = a.Name(args[1]); err != nil {
				return err
			}
			program := strings.ToLower(args[0])
			if err := e.checkFlags(program, len(hosts) > 0); err != nil {
				return err
			}
			var plan proxy.Config
			if err := agent.Call(cmd.Context(), http.MethodGet, "/v1/agent/debug/plan", &plan); err != nil {
				return err
			}
			if err := e.addBackends(a, plan); err != nil {
				return err
			}
			for _, host := range hosts {
				if err := e.addSite(a, host); err != nil {
					return err
				}
			}
			// HAProxy uses the first match, so sort as nginx would: exact names first, then the longest wildcard.
			rank := func(s site) int { return cmp.Or(len(s.Suffix()), 1<<10) }
			slices.SortStableFunc(e.Sites, func(x, y site) int { return rank(y) - rank(x) })
			return template.Must(template.ParseFS(templates, program+".tmpl")).Execute(a.Out, e)
		},
	}
	agent.Flag(c)
	c.Flags().StringArrayVar(&hosts, "host", nil, "route requests for a hostname to an upstream, as HOST=UPSTREAM[:PORT] (repeatable)")
	c.Flags().StringVar(&e.Listen, "listen", "", "PORT or IP:PORT that the sites listen on (default 80, or 443 with --cert)")
	c.Flags().StringVar(&e.Cert, "cert", "", "file that contains the sites' certificate and private key")
	c.Flags().StringVar(&e.Key, "key", "", "file that contains the private key, if it is separate from --cert (nginx only)")
	return cli.Reads(c)
}

// checkFlags validates the flags and fills in their defaults.
func (e *edge) checkFlags(program string, sites bool) error {
	switch {
	case program != "nginx" && program != "haproxy":
		return cli.Usage("unknown proxy %q: must be nginx or haproxy", program)
	case !sites && e.Listen+e.Cert+e.Key != "":
		return cli.Usage("--listen, --cert, and --key require at least one --host HOST=UPSTREAM")
	case e.Key != "" && e.Cert == "":
		return cli.Usage("--key requires --cert")
	case e.Key != "" && program == "haproxy":
		return cli.Usage("HAProxy reads the key from %[1]s or %[1]s.key: omit --key", e.Cert)
	case e.Cert != "":
		e.Listen, e.Key = cmp.Or(e.Listen, "443"), cmp.Or(e.Key, e.Cert)
		if !plainPath.MatchString(e.Cert) || !plainPath.MatchString(e.Key) {
			return cli.Usage("--cert and --key must be absolute paths that contain only letters, digits, and . / @ + - _")
		}
	}
	if port, err := strconv.ParseUint(strings.TrimPrefix(cmp.Or(e.Listen, "80"), ":"), 10, 16); err == nil && port > 0 {
		e.Listen = "*:" + strconv.FormatUint(port, 10)
	} else if at, err := netip.ParseAddrPort(e.Listen); err != nil || at.Port() == 0 || at.Addr().Zone() != "" {
		return cli.Usage("invalid --listen %q: expected PORT or IP:PORT", e.Listen)
	}
	return nil
}

// identifier returns a unique identifier for n. It can't collide, because names don't contain "_".
func identifier(n catalog.Name) string { return strings.ReplaceAll(n.String(), "/", "_") }

func (e *edge) addBackends(a *cli.App, plan proxy.Config) error {
	e.Prefix = "mesh_" + identifier(e.Service)
	for _, l := range plan.Listeners {
		at := slices.IndexFunc(plan.Clusters, func(c proxy.Cluster) bool { return c.Name == l.Cluster })
		// Only declared upstreams have a stable address.
		if at < 0 || !strings.HasPrefix(l.Name, "upstream/"+e.Service.String()+"/") || plan.Clusters[at].Protocol == catalog.ProtocolUDP {
			continue
		}
		cluster := plan.Clusters[at]
		b := backend{
			Service: catalog.Name{Namespace: cluster.Service.Namespace, Name: cluster.Service.Name}, Port: cluster.Port,
			TCP: cluster.Protocol == catalog.ProtocolTCP, GRPC: cluster.Protocol == catalog.ProtocolGRPC,
		}
		b.Name = e.Prefix + "_" + identifier(b.Service) + "_" + b.Port
		if _, selection, ok := strings.Cut(cluster.Name, "#"); ok { // a primary and its replicas must not share a backend
			b.Name += "_" + strings.NewReplacer("/", "_", ":", "_", "@", "_").Replace(selection)
		}
		if b.Address, b.Unix = l.UnixPath(); b.Unix && !plainPath.MatchString(b.Address) {
			return cli.Fail(cli.ExitError, "the socket path %q of upstream %s contains special characters: use only letters, digits, and . / @ + - _", b.Address, b.Service.Short())
		}
		if host, port, err := net.SplitHostPort(b.Address); err == nil && net.ParseIP(host).IsUnspecified() {
			b.Address = net.JoinHostPort(catalog.DefaultAddress, port)
		}
		if cluster.Denied != "" {
			a.Note("warning: calls to %s are currently denied: %s\n  → %s",
				b.Service.Short(), cluster.Denied, shell.Command("meshctl explain %s %s", e.Service.Short(), b.Service.Short()))
		}
		if !slices.ContainsFunc(e.Backends, func(o backend) bool { return o.Name == b.Name }) {
			e.Backends = append(e.Backends, b)
		}
	}
	if len(e.Backends) == 0 {
		return cli.Fail(cli.ExitNotFound, "service %s does not run on this host or has no upstreams: define it in services.d\n  → meshctl check --local", e.Service.Short())
	}
	slices.SortFunc(e.Backends, func(x, y backend) int { return strings.Compare(x.Name, y.Name) })
	return nil
}

func (e *edge) addSite(a *cli.App, flag string) error {
	host, upstream, _ := strings.Cut(flag, "=")
	upstream, port, _ := strings.Cut(upstream, ":")
	service, err := a.Name(upstream)
	if err != nil || tlscert.CheckDomain(strings.TrimPrefix(host, "*.")) != nil {
		return cli.Usage("invalid --host %q: expected a lowercase DNS name and an upstream, such as shop.example.com=web", flag)
	}
	var fitting []backend
	var names []string
	for _, b := range e.Backends {
		names = append(names, b.Service.Short()+":"+b.Port)
		if b.Service == service && cmp.Or(port, b.Port) == b.Port {
			fitting = append(fitting, b)
		}
	}
	switch {
	case len(fitting) != 1:
		return cli.Usage("invalid --host %q: specify one of the upstreams of %s: %s", flag, e.Service.Short(), strings.Join(names, ", "))
	case fitting[0].TCP:
		return cli.Usage("invalid --host %q: the port of %s uses protocol tcp, but a site requires HTTP", flag, service.Short())
	case fitting[0].GRPC && e.Cert == "":
		return cli.Usage("invalid --host %q: gRPC requires HTTP/2, which sites support only with --cert", flag)
	case slices.ContainsFunc(e.Sites, func(s site) bool { return s.Host == host }):
		return cli.Usage("--host %s is specified more than once", host)
	}
	e.Sites = append(e.Sites, site{Host: host, Backend: fitting[0]})
	return nil
}
