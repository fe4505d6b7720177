//go:build linux

package setup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/meshd/meshd/agent"
	"github.com/meshd/meshd/agent/localapi"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/internal/shell"
)

const serviceHeader = "# Written by meshd service add. If you edit this file, meshd service will no longer change it.\n"

// Service is the part of a service definition that meshd service manages.
type Service struct {
	Name     catalog.Name
	Port     uint16
	Protocol catalog.Protocol
	// Upstreams use only the fields Service, Port and LocalPort.
	Upstreams []catalog.Upstream
}

// ParseUpstream parses SERVICE[.PORT][=LOCAL_PORT], the syntax that meshctl run also uses.
func ParseUpstream(text string) (catalog.Upstream, error) {
	var u catalog.Upstream
	target, local, hasLocal := strings.Cut(text, "=")
	u.Service, u.Port, _ = strings.Cut(target, ".")
	port, err := strconv.ParseUint(local, 10, 16)
	if u.Service == "" || hasLocal && (err != nil || port == 0) {
		return u, fmt.Errorf("invalid upstream %q: expected SERVICE=LOCAL_PORT, such as api=9191", text)
	}
	u.LocalPort = uint16(port)
	return u, nil
}

func (s Service) empty() bool { return s.Port == 0 && len(s.Upstreams) == 0 }

// text returns the service's file, or "" if the service defines nothing.
func (s Service) text() string {
	if s.empty() {
		return ""
	}
	var b strings.Builder
	fmt.Fprintf(&b, "%sservice %q {\n", serviceHeader, s.Name.Name)
	if s.Name.Namespace != catalog.DefaultNamespace {
		fmt.Fprintf(&b, "  namespace = %q\n", s.Name.Namespace)
	}
	if s.Port != 0 {
		fmt.Fprintf(&b, "  port = %d\n", s.Port)
	}
	if s.Protocol != "" {
		fmt.Fprintf(&b, "  protocol = %q\n", s.Protocol)
	}
	for _, u := range s.Upstreams {
		fmt.Fprintf(&b, "  upstream %q {\n", u.Service)
		if u.Port != "" {
			fmt.Fprintf(&b, "    port = %q\n", u.Port)
		}
		fmt.Fprintf(&b, "    local_port = %d\n  }\n", u.LocalPort)
	}
	return b.String() + "}\n"
}

// matches returns a function that reports whether an upstream is the one that pattern names. A zero local port matches any.
func matches(pattern catalog.Upstream) func(catalog.Upstream) bool {
	return func(u catalog.Upstream) bool {
		return u.Ref() == pattern.Ref() && u.Peer() == pattern.Peer() && u.Port == pattern.Port &&
			(pattern.LocalPort == 0 || u.LocalPort == pattern.LocalPort)
	}
}

// serviceFile is the file that defines a service, or that would.
type serviceFile struct {
	config agent.Config
	path   string
	// text is empty if the file doesn't exist.
	text    string
	service Service
	// others are the claims of the other files.
	others *manifest.HostClaims
}

// findService returns the file that defines the service's default instance.
func (m Machine) findService(name catalog.Name) (f serviceFile, err error) {
	if f.config, _, err = m.readAgent(); err != nil {
		return f, err
	}
	files, err := m.readServiceFiles(f.config)
	if err != nil {
		return f, err
	}

	f.service, f.others = Service{Name: name}, new(manifest.HostClaims)
	for _, file := range files {
		at := slices.IndexFunc(file.definitions, func(d catalog.Definition) bool { return d.Ref() == name && d.InstanceID() == name.Name })
		if at < 0 || f.path != "" {
			_ = f.others.Add(file.path, []byte(file.text), file.definitions) // the agent reports conflicts
			continue
		}

		d := file.definitions[at]
		f.path, f.text = file.path, file.text
		f.service = Service{Name: name, Port: d.Port, Protocol: d.Protocol, Upstreams: d.Upstreams}
	}

	f.path = cmp.Or(f.path, servicePath(f.config, name))
	return f, nil
}

// servicePath returns the path of a new service's file.
func servicePath(config agent.Config, name catalog.Name) string {
	return filepath.Join(config.ServicesDir, strings.ReplaceAll(name.Short(), "/", ".")+".hcl")
}

// definitionFile is a file in the services directory.
type definitionFile struct {
	path, text  string
	definitions []catalog.Definition
}

func (m Machine) readServiceFiles(config agent.Config) ([]definitionFile, error) {
	found, err := os.ReadDir(m.path(config.ServicesDir))
	if err != nil {
		return nil, fmt.Errorf("cannot read the service files: %w; run meshd join first", err)
	}

	var files []definitionFile
	for _, file := range found {
		if !manifest.ShouldRead(file.Name()) || strings.HasPrefix(file.Name(), ".") {
			continue
		}

		path := filepath.Join(config.ServicesDir, file.Name())
		if info, err := os.Stat(m.path(path)); err != nil || !info.Mode().IsRegular() {
			continue
		}

		data, err := manifest.ReadFile(m.path(path))
		if errors.Is(err, manifest.ErrInvalid) {
			continue // the agent reports oversized files
		}
		if err != nil {
			return nil, err
		}

		definitions, _ := manifest.Definitions(path, data) // the agent reports invalid files
		files = append(files, definitionFile{path: path, text: string(data), definitions: definitions})
	}
	return files, nil
}

func definitionsIn(files []definitionFile) []catalog.Definition {
	var all []catalog.Definition
	for _, file := range files {
		all = append(all, file.definitions...)
	}
	return all
}

// AddService plans to add a service's port and upstreams to its file. It never changes a value that is already set, so that
// RemoveService with the same argument restores the file.
func (m Machine) AddService(ctx context.Context, add Service) (*Plan, error) {
	f, err := m.findService(add.Name)
	if err != nil {
		return nil, err
	}
	s := f.service
	switch {
	case add.Port == 0:
	case s.Port == 0:
		s.Port, s.Protocol = add.Port, add.Protocol
	case s.Port != add.Port || add.Protocol != "" && add.Protocol != cmp.Or(s.Protocol, catalog.ProtocolAuto):
		return nil, fmt.Errorf("service %s is configured differently: it has port %d with protocol %s; nothing was changed: edit %s, or remove the service first",
			s.Name.Short(), s.Port, cmp.Or(s.Protocol, catalog.ProtocolAuto), f.path)
	}
	var opened []uint16
	for _, u := range add.Upstreams {
		if !slices.ContainsFunc(s.Upstreams, matches(u)) {
			s.Upstreams, opened = append(slices.Clip(s.Upstreams), u), append(opened, u.LocalPort)
		}
	}
	p, err := m.changeService(f, s)
	if err != nil {
		return nil, err
	}
	for _, port := range opened {
		if err := m.Network.Free(ctx, localAddress(port)); err != nil {
			return nil, fmt.Errorf("local port %d is not available: %w; choose another one", port, err)
		}
	}
	if status, err := m.agentStatus(ctx, f.config); err == nil && status.NodeRecord != nil && !status.NodeRecord.MayRun(s.Name) {
		return nil, fmt.Errorf("node %s is not allowed to run %s; nothing was changed: to allow it, run this on a server: %s",
			status.Node, s.Name.Short(), shell.Command("sudo meshctl nodes allow %s %s", status.Node, s.Name.Short()))
	}
	m.warnOfCallers(ctx, p, f, s)
	return p, nil
}

// RemoveService plans to remove the given port and upstreams from a service's file, or the whole service if there are none.
// A file that no longer defines anything is deleted.
func (m Machine) RemoveService(remove Service) (*Plan, error) {
	f, err := m.findService(remove.Name)
	if err != nil {
		return nil, err
	}
	s := f.service
	if remove.empty() {
		s = Service{Name: s.Name}
	}
	if remove.Port != 0 && remove.Port == s.Port {
		s.Port, s.Protocol = 0, ""
	}
	for _, u := range remove.Upstreams {
		s.Upstreams = slices.DeleteFunc(slices.Clone(s.Upstreams), matches(u))
	}
	if remove.empty() && f.text != f.service.text() {
		return nil, f.edited()
	}
	return m.changeService(f, s)
}

func (f serviceFile) edited() error {
	if strings.HasPrefix(f.text, acceptedHeader) {
		return fmt.Errorf("%s defines an accepted service; nothing was changed: make this change in the file itself", f.path)
	}
	return fmt.Errorf("%s was written or edited by hand; nothing was changed: make this change in the file itself", f.path)
}

// changeService plans to replace the file's service with s.
func (m Machine) changeService(f serviceFile, s Service) (*Plan, error) {
	p, text := &Plan{machine: m}, s.text()
	if text == f.service.text() {
		if f.text == "" {
			p.notef("No service file defines %s.", s.Name.Short())
		} else {
			p.finish = func(ctx context.Context, r *Result) error { return m.awaitService(ctx, f, s, r) }
		}
		return p, nil
	}
	if f.text != f.service.text() || f.text == "" && m.exists(f.path) {
		return nil, f.edited()
	}
	verb := "delete "
	if text != "" {
		verb = "write "
		all, err := manifest.Definitions(f.path, []byte(text))
		if err == nil {
			err = f.others.Add(f.path, []byte(text), all)
		}
		if err != nil {
			return nil, err
		}
	}
	p.steps = []step{{text: verb + f.path, do: func(context.Context) error { return m.putService(f.path, text) }}}
	p.finish = func(ctx context.Context, r *Result) error {
		err := m.awaitService(ctx, f, s, r)
		if _, rejected := errors.AsType[finalError](err); rejected {
			if undoErr := m.putService(f.path, f.text); undoErr != nil {
				return errors.Join(err, undoErr)
			}
			return fmt.Errorf("%w; the change was undone", err)
		}
		return err
	}
	return p, nil
}

// putService writes a service file, or deletes it if text is empty.
func (m Machine) putService(path, text string) error {
	if text == "" {
		return os.Remove(m.path(path))
	}
	return m.write(path, []byte(text), 0o644, "")
}

func localAddress(port uint16) string {
	return net.JoinHostPort(catalog.DefaultAddress, strconv.Itoa(int(port)))
}

// awaitService waits until the agent has put s into effect. The error is a finalError if the agent or the servers reject it.
func (m Machine) awaitService(ctx context.Context, f serviceFile, s Service, r *Result) error {
	if status, err := m.agentStatus(ctx, f.config); err != nil || status.Server.Server == "" {
		r.notef("The agent is not connected to a server. It will register the service files when it connects.")
		return nil //nolint:nilerr // files can be prepared before the agent runs
	}
	err := m.awaitStatus(ctx, f.config, s.Name, func(status localapi.Status) error { return serviceProblem(status, f, s) })
	if err != nil {
		return err
	}
	if s.Port != 0 {
		r.notef("Service %s receives calls from the mesh at port %d.", s.Name.Short(), s.Port)
	}
	for _, u := range s.Upstreams {
		if u.LocalPort != 0 {
			r.notef("Service %s calls %s at %s.", s.Name.Short(), u.Service, net.JoinHostPort(cmp.Or(u.LocalAddress, catalog.DefaultAddress), strconv.Itoa(int(u.LocalPort))))
		}
	}
	return nil
}

// awaitStatus waits until problem finds nothing wrong with a service in the agent's status.
func (m Machine) awaitStatus(ctx context.Context, config agent.Config, service catalog.Name, problem func(localapi.Status) error) error {
	// The parts of the agent learn of a change one after another, so an outcome counts only when it is seen twice in a row.
	last := errors.New("the agent has not loaded the file yet")
	return m.await(ctx, "service "+service.Short(), func(ctx context.Context) error {
		status, err := m.agentStatus(ctx, config)
		if err == nil {
			err = problem(status)
		}

		previous := last
		last = err
		if fmt.Sprint(err) != fmt.Sprint(previous) {
			return errors.New("the agent is applying the change")
		}
		return err
	})
}

// fileProblem returns a finalError if the agent has rejected a service file.
func fileProblem(status localapi.Status, path string) error {
	for _, file := range status.Files {
		if file.Name == filepath.Base(path) && len(file.Problems) > 0 {
			return finalError{fmt.Errorf("the agent rejected the file: %s", file.Problems[0])}
		}
	}
	return nil
}

// registrationProblem returns why a service's default instance is not registered or has no certificate, or nil.
func registrationProblem(status localapi.Status, service catalog.Name, instance localapi.Instance) error {
	if !status.Registration.Current {
		return fmt.Errorf("it is not registered yet: %s", cmp.Or(status.Registration.Error, "see meshctl check"))
	}
	for _, refusal := range status.Registration.Refusals {
		if name, _ := catalog.ParseName(refusal.Service); name == service && refusal.Instance == service.Name {
			return finalError{fmt.Errorf("the servers rejected %s: %s", service.Short(), refusal.Reason)}
		}
	}
	for _, leaf := range status.Leaves {
		if leaf.ID == instance.Identity && !leaf.NotAfter.After(status.Now) {
			return fmt.Errorf("it has no certificate: %s", cmp.Or(leaf.Error, "signing is in progress"))
		}
	}
	return nil
}

// serviceProblem returns why s is not in effect, or nil.
func serviceProblem(status localapi.Status, f serviceFile, s Service) error {
	if err := fileProblem(status, f.path); err != nil {
		return err
	}
	instance := findInstance(status, s.Name)
	if s.empty() && instance == nil {
		return nil
	}
	if s.empty() || instance == nil || (s.Port != 0 || f.service.Port != 0) && (s.Port != 0) != (len(instance.Ports) > 0) {
		return errors.New("the agent has not loaded the change yet")
	}
	if err := registrationProblem(status, s.Name, *instance); err != nil {
		return err
	}
	open := map[string]bool{}
	for _, l := range status.Listeners {
		open[l.Address] = open[l.Address] || l.Open || l.Held
	}
	for _, u := range s.Upstreams {
		if u.LocalPort != 0 && u.LocalAddress == "" && !open[localAddress(u.LocalPort)] {
			return fmt.Errorf("the proxy is not listening on %s yet; see meshctl check", localAddress(u.LocalPort))
		}
	}
	return nil
}
