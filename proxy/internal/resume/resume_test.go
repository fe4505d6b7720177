package resume_test

import (
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"io"
	"net"
	"net/url"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy/internal/resume"
	"github.com/meshd/meshd/proxy/sock"
	"github.com/meshd/meshd/proxy/tlsrecord"
	"github.com/meshd/meshd/tests/testutil/check"
)

const lifetime = 5 * time.Minute

// How a handshake can end.
const (
	full     = "full"
	resumed  = "resumed"
	declined = "declined"
)

func certificate(name string, ttl time.Duration) *tls.Certificate {
	key := check.Must(ca.GenerateKey())
	template := &x509.Certificate{NotAfter: time.Now().Add(ttl), URIs: []*url.URL{spiffe.Service("example.com", "default", name).URL()}}
	der := check.Must(x509.CreateCertificate(rand.Reader, template, template, key.Public(), key))

	return &tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key, Leaf: check.Must(x509.ParseCertificate(der))}
}

// destination verifies no certificates, so only the rules for tickets can refuse a handshake.
type destination struct {
	issuer *resume.Issuer
	own    *tls.Certificate
	epoch  uint64
}

func newDestination(budget int) *destination {
	return &destination{issuer: resume.NewIssuer(lifetime, budget), own: certificate("api", time.Hour)}
}

func (d *destination) serve(t *testing.T, socket *net.TCPConn) error {
	t.Helper()

	defer func() { _ = socket.Close() }()

	base := ca.ServerConfig(ca.ServerOptions{
		Leaf: func(string) (*tls.Certificate, error) { return d.own, nil },
		ALPN: []string{"mesh-link-tcp/2"},
	})
	base.VerifyConnection = nil

	conn, _, err := tlsrecord.Server(t.Context(), sock.New(socket), &tls.Config{
		GetConfigForClient: func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
			return d.issuer.Configure(base, hello, d.epoch), nil
		},
	})
	if err == nil {
		_, err = conn.Write([]byte("hello"))
	}

	return err
}

type caller struct {
	cache    resume.Cache
	binding  resume.Binding
	lifetime time.Duration
	tamper   func(*tls.Config) // makes the caller break the rules
}

func newCaller(name string) *caller {
	return &caller{
		binding:  resume.Binding{Own: certificate(name, time.Hour), ServerName: "api.mesh"},
		lifetime: lifetime,
		tamper:   func(*tls.Config) {},
	}
}

// want makes one connection for each of the results.
func (c *caller) want(t *testing.T, d *destination, results ...string) {
	t.Helper()

	for i, want := range results {
		if got := c.connect(t, d); got != want {
			t.Fatalf("handshake %d of %v: got %s", i+1, results, got)
		}
	}
}

func (c *caller) connect(t *testing.T, d *destination) string {
	t.Helper()

	listener := check.Must(net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)}))
	defer func() { _ = listener.Close() }()

	address, _ := listener.Addr().(*net.TCPAddr)
	socket := check.Must(net.DialTCP("tcp", nil, address))
	defer func() { _ = socket.Close() }()

	served := make(chan error, 1)
	go func() { served <- d.serve(t, check.Must(listener.AcceptTCP())) }()

	config := &tls.Config{
		ServerName: c.binding.ServerName, NextProtos: []string{"mesh-link-tcp/2"},
		Certificates: []tls.Certificate{*c.binding.Own}, InsecureSkipVerify: true,
	}

	offer := c.cache.Offer(config, c.binding)
	if offer == nil {
		c.cache.Request(config, c.binding, c.lifetime)
	}

	c.tamper(config)

	conn, state, err := tlsrecord.Client(t.Context(), sock.New(socket), config)
	if err != nil && errors.Is(<-served, resume.ErrDeclined) {
		offer.Finish(resume.Declined)
		return declined
	}

	check.NoError(t, err)
	check.NoError(t, <-served)

	// The data follows the ticket, so it decrypts only if both sides have counted that record.
	check.Must(io.ReadFull(conn, make([]byte, len("hello"))))

	if state.DidResume != (offer != nil) || state.NegotiatedProtocol != "mesh-link-tcp/2" {
		t.Fatalf("offered a ticket: %v, resumed: %v, protocol %q", offer != nil, state.DidResume, state.NegotiatedProtocol)
	}

	if offer == nil {
		return full
	}

	offer.Finish(resume.Resumed)

	return resumed
}

func TestChangeVoidsTicket(t *testing.T) {
	for name, test := range map[string]struct {
		change func(*caller, *destination)
		next   string
	}{
		"nothing":                   {func(*caller, *destination) {}, resumed},
		"caller's trust":            {func(c *caller, _ *destination) { c.binding.TrustEpoch++ }, full},
		"caller's certificate":      {func(c *caller, _ *destination) { c.binding.Own = certificate("web", time.Hour) }, full},
		"calling service":           {func(c *caller, _ *destination) { c.binding.Own = certificate("other", time.Hour) }, full},
		"server name":               {func(c *caller, _ *destination) { c.binding.ServerName = "db.mesh" }, full},
		"destination's trust":       {func(_ *caller, d *destination) { d.epoch++ }, declined},
		"destination's certificate": {func(_ *caller, d *destination) { d.own = certificate("api", time.Hour) }, declined},
		"removed instance":          {func(_ *caller, d *destination) { d.own = nil }, declined},
		"restart":                   {func(_ *caller, d *destination) { d.issuer = resume.NewIssuer(lifetime, 1<<20) }, declined},
		"ticket for another server name": {func(c *caller, _ *destination) {
			c.tamper = func(config *tls.Config) { config.ServerName = "db.mesh" }
		}, declined},
		"P-256 without the ticket": {func(c *caller, _ *destination) {
			c.tamper = func(config *tls.Config) { config.ClientSessionCache = nil }
		}, declined},
	} {
		t.Run(name, func(t *testing.T) {
			c, d := newCaller("web"), newDestination(1<<20)
			c.want(t, d, full, resumed)
			test.change(c, d)
			c.want(t, d, test.next)
		})
	}
}

func TestTicketExpires(t *testing.T) {
	for name, test := range map[string]struct {
		prepare func(*caller, *destination)
		next    string
	}{
		"at the caller":                      {func(*caller, *destination) {}, full},
		"at the destination":                 {func(c *caller, _ *destination) { c.lifetime = time.Hour }, declined},
		"with the destination's certificate": {func(c *caller, d *destination) { outlast(c, d).own = certificate("api", lifetime) }, full},
		"with the caller's certificate": {func(c *caller, d *destination) {
			outlast(c, d)
			c.binding.Own = certificate("web", lifetime)
		}, declined},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c, d := newCaller("web"), newDestination(1<<20)
				test.prepare(c, d)
				c.want(t, d, full)

				time.Sleep(lifetime - time.Second)
				c.want(t, d, resumed, resumed) // which must not extend the ticket

				time.Sleep(time.Second)
				c.want(t, d, test.next)
			})
		})
	}
}

// outlast gives both sides' tickets a long lifetime.
func outlast(c *caller, d *destination) *destination {
	c.lifetime, d.issuer = time.Hour, resume.NewIssuer(time.Hour, 1<<20)

	return d
}

// credulous keeps any ticket, and shows it to the caller's cache as if a hybrid handshake had earned it.
type credulous struct{ tlsrecord.TicketReceiver }

func (c credulous) ExpectsTicket(state *tls.ConnectionState) bool {
	claimed := *state
	claimed.CurveID = tls.X25519MLKEM768

	return c.TicketReceiver.ExpectsTicket(&claimed)
}

func TestClassicalHandshakeEarnsNoTicket(t *testing.T) {
	c, d := newCaller("web"), newDestination(1<<20)

	var receiver tlsrecord.TicketReceiver

	c.tamper = func(config *tls.Config) {
		config.CurvePreferences = []tls.CurveID{tls.X25519}
		receiver, _ = config.ClientSessionCache.(tlsrecord.TicketReceiver)
		config.ClientSessionCache = credulous{receiver}
	}
	c.want(t, d, full, full)

	if receiver.ExpectsTicket(&tls.ConnectionState{CurveID: tls.X25519, NegotiatedProtocol: "mesh-link-tcp/2"}) {
		t.Error("the caller accepts a ticket after a classical key exchange")
	}
}

func TestGreedyCallerEvictsOnlyItself(t *testing.T) {
	d := newDestination(8 << 10)
	modest, greedy := newCaller("web"), newCaller("batch")
	modest.want(t, d, full)
	greedy.want(t, d, full)

	for range 20 {
		newCaller("batch").want(t, d, full)
	}

	modest.want(t, d, resumed)
	greedy.want(t, d, declined, full, resumed)
}

func TestBurstTriesAnUnconfirmedTicketOnce(t *testing.T) {
	for outcome, offers := range map[resume.Outcome]int{resume.Declined: 0, resume.Interrupted: 1, resume.Resumed: 10} {
		synctest.Test(t, func(t *testing.T) {
			c := newCaller("web")
			c.want(t, newDestination(1<<20), full)
			time.Sleep(time.Second)

			trial := c.cache.Offer(&tls.Config{}, c.binding)
			offered := make(chan bool, 10)

			for range cap(offered) {
				go func() {
					c.cache.AwaitTrial(t.Context())
					offered <- c.cache.Offer(&tls.Config{}, c.binding) != nil
				}()
			}

			synctest.Wait()
			trial.Finish(outcome)

			got := 0

			for range cap(offered) {
				if <-offered {
					got++
				}
			}

			if got != offers {
				t.Errorf("outcome %d: %d handshakes offered the ticket, want %d", outcome, got, offers)
			}
		})
	}
}
