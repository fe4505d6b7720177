package main

import (
	"context"
	"os"
	"slices"

	"github.com/meshd/meshd/proxy"
)

const (
	// directName is a call without a proxy.
	directName = "direct"
	// meshName is the build under test, and controlName is a second copy of it.
	meshName    = "mesh-proxy"
	controlName = "control"
	// baseName is the build to compare with, which is the latest release by default.
	baseName = "base"
	// uncapturedName is the build under test with capture off, in the capture rows.
	uncapturedName = "uncaptured"
	// haproxyName carries HTTP/1.1 between the hops as it is, and haproxyH2Name converts it to HTTP/2.
	haproxyName   = "HAProxy"
	haproxyH2Name = "HAProxy-h2"
	// envoyH2Name carries both HTTP/1.1 and TCP over HTTP/2.
	envoyH2Name = "Envoy-h2"
	envoyName   = "Envoy"
	nghttpxName = "nghttpx"
	nginxName   = "nginx"
	ztunnelName = "ztunnel"
)

// columns returns the names of all contenders, in the order of the report.
func columns() []string {
	return []string{
		directName, meshName, controlName, baseName, routedName, tracedName, limitedName, uncapturedName,
		haproxyName, haproxyH2Name, envoyName, envoyH2Name, nghttpxName, nginxName, ztunnelName,
	}
}

// isMesh reports whether a contender is a build of mesh-proxy.
func isMesh(name string) bool {
	return slices.Contains([]string{
		meshName, controlName, baseName, routedName, tracedName, limitedName, uncapturedName,
	}, name)
}

// contender is a proxy in one configuration.
type contender struct {
	name string
	// start starts it in an empty field, and adds at least the lane of this scenario.
	start func(context.Context, *field, scenario) error
}

// contenders returns mesh-proxy, its control, and those of the other names that take part in this run.
func (o options) contenders(others ...string) []contender {
	all := []contender{
		{name: directName, start: startDirect},
		meshContender(meshName, o.mesh.proxy, unchanged),
		meshContender(controlName, o.mesh.proxy, unchanged),
		meshContender(baseName, o.base.proxy, unchanged),
		meshContender(routedName, o.mesh.proxy, addRoutes),
		meshContender(tracedName, o.mesh.proxy, addTracing),
		meshContender(limitedName, o.mesh.proxy, addLimits),
		meshContender(uncapturedName, o.mesh.proxy, unchanged),
		{name: haproxyName, start: startHAProxy},
		{name: haproxyH2Name, start: func(_ context.Context, f *field, _ scenario) error { return f.haproxyPair(haproxyH2Name, http2ALPN) }},
		{name: envoyName, start: startEnvoy},
		{name: envoyH2Name, start: func(_ context.Context, f *field, _ scenario) error { return f.envoyPair(envoyH2Name, http2ALPN) }},
		{name: nghttpxName, start: func(ctx context.Context, f *field, _ scenario) error { return f.nghttpxPair(ctx) }},
		{name: nginxName, start: func(ctx context.Context, f *field, _ scenario) error { return f.nginxGateway(ctx) }},
		{name: ztunnelName, start: func(_ context.Context, f *field, _ scenario) error { return f.ztunnel() }},
	}
	return slices.DeleteFunc(all, func(c contender) bool {
		if c.name == meshName || c.name == controlName {
			return false
		}
		return !slices.Contains(others, c.name) || c.name != directName && !o.takes(c.name)
	})
}

// meshContender is a build of mesh-proxy. change edits the plans of a pair of proxies.
func meshContender(name, program string, change func(*proxy.Config)) contender {
	return contender{name: name, start: func(ctx context.Context, f *field, s scenario) error {
		// Each pair runs a new copy of its program. With one file, two contenders would warm the CPU's
		// caches for each other, and a lucky place in the page cache would last the whole run.
		own := f.path(name + "-program")
		if err := copyProgram(program, own); err != nil {
			return err
		}
		switch s {
		case egress:
			return f.meshEgress(ctx, name, own)
		case ingress:
			return f.meshGateway(ctx, name, own)
		default:
			return f.meshPair(ctx, name, own, f.topology.configure(change))
		}
	}}
}

func copyProgram(from, to string) error {
	data, err := os.ReadFile(from)
	if err != nil {
		return err
	}
	return os.WriteFile(to, data, 0o700)
}

func startDirect(_ context.Context, f *field, s scenario) error {
	f.lanes = append(f.lanes, lane{scenario: s, name: directName, address: f.backend})
	return nil
}

func startHAProxy(_ context.Context, f *field, s scenario) error {
	switch s {
	case egress:
		return f.haproxyEgress()
	case ingress:
		return f.haproxyGateway()
	default:
		return f.haproxyPair(haproxyName, http1ALPN)
	}
}

func startEnvoy(_ context.Context, f *field, s scenario) error {
	switch s {
	case egress:
		return f.envoyEgress()
	case ingress:
		return f.envoyGateway()
	default:
		return f.envoyPair(envoyName, http1ALPN)
	}
}

// contenderError is a failure of one contender, which the others can go on without.
type contenderError struct {
	name string
	err  error
}

func (e *contenderError) Error() string { return e.err.Error() }
func (e *contenderError) Unwrap() error { return e.err }

// blame attributes err to a contender. It returns nil if err is nil.
func blame(name string, err error) error {
	if err == nil {
		return nil
	}
	return &contenderError{name, err}
}
