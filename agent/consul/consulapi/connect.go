package consulapi

import (
	"cmp"
	"crypto/sha256"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/platform/consul"
)

// A version is a set of certificates and the index at which they last changed.
type version struct {
	content string
	index   uint64
}

// versionOf returns the current certificates for a name, and their index.
func (s *Server) versionOf(name string, read func() string) version {
	s.mu.Lock()
	defer s.mu.Unlock()
	if content := read(); content != s.certificates[name].content {
		s.certificates[name] = version{content, s.clock.next()}
	}
	return s.certificates[name]
}

// awaitCertificates runs a blocking query on the result of read, which is PEM, or "" if there is
// nothing yet. changed signals when to read again.
func (s *Server) awaitCertificates(c *call, name string, changed func() <-chan struct{}, read func() string) (version, error) {
	after, wait, cancel, err := c.blocking()
	if err != nil {
		return version{}, err
	}
	defer cancel()
	for giveUp := time.After(timeout); ; {
		next := changed()
		now := s.versionOf(name, read)
		if now.content != "" && (now.index > after || wait.Err() != nil) {
			c.stamp(now.index, time.Time{})
			return now, nil
		}
		over, late := wait.Done(), giveUp
		if now.content == "" {
			over = nil
		} else {
			after, late = now.index, nil
		}
		select {
		case <-next:
		case <-over:
		case <-late:
			return now, fail(http.StatusInternalServerError, "the agent has no certificate for %s: run meshctl check --local", name)
		}
	}
}

func certificatesPEM(all ...*x509.Certificate) string {
	var text strings.Builder
	for _, one := range all {
		text.Write(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: one.Raw}))
	}
	return text.String()
}

func colons(data []byte) string { return strings.ReplaceAll(fmt.Sprintf("% x", data), " ", ":") }

func (s *Server) roots(c *call) (any, error) {
	var roots []*x509.Certificate
	now, err := s.awaitCertificates(c, "the CA", s.host.View.Changed, func() string {
		// Read from the view, because Host.Roots is updated shortly after the signal.
		var told struct {
			PEM string `json:"pem"`
		}
		data, _ := s.host.View.Snapshot().Get(view.Roots(), s.host.TrustDomain())
		_ = json.Unmarshal(data, &told) // on error, it contains no roots
		bundle, err := ca.ParseRootsPEM([]byte(told.PEM))
		if err != nil || bundle.IsZero() {
			bundle = s.host.Roots()
		}
		roots = bundle.Roots(s.host.TrustDomain())
		return certificatesPEM(roots...)
	})
	if err != nil || c.query.Get("pem") == "true" {
		return plain(now.content), err
	}
	out := api.CARootList{TrustDomain: s.host.TrustDomain()}
	newest := slices.MaxFunc(roots, func(a, b *x509.Certificate) int { return a.NotBefore.Compare(b.NotBefore) })
	for _, root := range roots {
		sum := sha256.Sum256(root.Raw)
		one := &api.CARoot{
			ID: colons(sum[:20]), Name: root.Subject.CommonName, RootCertPEM: certificatesPEM(root), Active: root == newest,
			NotBefore: &root.NotBefore, NotAfter: &root.NotAfter, CreateIndex: now.index, ModifyIndex: now.index,
		}
		if out.Roots = append(out.Roots, one); one.Active {
			out.ActiveRootID = one.ID
		}
	}
	return out, nil
}

// openInstance returns an instance of the service that any process on the host may act as. Instances
// of containers and tasks don't qualify.
func (s *Server) openInstance(service catalog.Name) (source.Service, error) {
	for _, one := range s.host.Services().Snapshot().Services {
		if one.Definition.Ref() == service && isOpen(one) {
			return one, nil
		}
	}
	return source.Service{}, noOpenInstance(service, s.host.Node)
}

func (s *Server) leaf(c *call) (any, error) {
	service := c.service()
	id := spiffe.Service(s.host.TrustDomain(), service.Namespace, service.Name)
	if err := authorizeKey(s, c, service, s.host.Leaves.Leaf(id)); err != nil {
		return nil, err
	}
	var leaf *ca.Leaf
	now, err := s.awaitCertificates(c, service.String(), s.host.Leaves.Changed, func() string {
		if leaf = s.host.Leaves.Leaf(id); leaf == nil {
			return ""
		}
		return certificatesPEM(leaf.Chain()...)
	})
	if err := cmp.Or(authorizeKey(s, c, service, leaf), err); err != nil { // check again: minutes may have passed
		return nil, err
	}
	c.who.receivedKeys.Store(id, ca.KeyOf(leaf.Chain()[0]))
	key, err := x509.MarshalPKCS8PrivateKey(leaf.TLS().PrivateKey)
	c.out.Header().Set("Cache-Control", "no-store")
	return api.LeafCert{
		SerialNumber: colons(leaf.Chain()[0].SerialNumber.Bytes()), CertPEM: now.content,
		PrivateKeyPEM: string(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key})),
		Service:       c.PathValue("name"), ServiceURI: leaf.ID().String(), ValidAfter: leaf.NotBefore(), ValidBefore: leaf.NotAfter(),
		CreateIndex: now.index, ModifyIndex: now.index,
	}, err
}

// authorize evaluates a connection against the proxy's policy, so it needs no server.
func (s *Server) authorize(c *call) (any, error) {
	o, err := c.body()
	if err != nil {
		return nil, err
	}
	caller, err := spiffe.Parse(o.Text("ClientCertURI"))
	if err != nil || !o.Has("Target") {
		return nil, fail(http.StatusBadRequest, "Target is required, and ClientCertURI must be an identity such as spiffe://%s/ns/default/svc/web", s.host.TrustDomain())
	}
	target := consul.Name(cmp.Or(o.Text("Namespace"), c.namespace()), o.Text("Target"))
	instance, absent := s.openInstance(target)
	if err := cmp.Or(c.who.ownsFor(target, cmp.Or(instance.Tenancy.Namespace, target.Namespace)), absent); err != nil {
		return nil, err
	}
	var policy *intentions.Policy // nil denies
	for _, p := range s.host.Plan().Policies {
		if p.Service == target {
			policy, err = p.Compile(s.host.TrustDomain())
		}
	}
	port, _ := instance.Definition.Service().Port("")
	d := policy.Decide(intentions.Request{Source: caller, Destination: target, Port: port.Name, Now: time.Now()})
	return api.AgentAuthorize{Authorized: d.Allowed, Reason: d.String()}, err
}
