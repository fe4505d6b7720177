//go:build integration

package xds_test

import (
	"io"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/feed"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/envoytest"
	"github.com/meshd/meshd/tests/testutil/ports"
)

func TestEnvoyProvesIdentities(t *testing.T) {
	t.Parallel()
	r := newRig(t)
	stranger := spiffe.Service(foreign, "default", "web")
	r.enforce(allow("*"), allow(stranger.String()), intentions.Intention{Source: "batch", Destination: "api", Action: intentions.Deny})
	end := r.own.root.NotAfter
	if !r.passes(r.own.cert(service("web"))) || !r.passes(r.strange.cert(stranger)) {
		t.Fatal("an allowed caller doesn't pass")
	}
	for name, passes := range map[string]bool{
		"a denied service":                   r.passes(r.own.cert(service("batch"))),
		"a node":                             r.passes(r.own.sign(end, "spiffe://"+domain+"/node/vm-a")),
		"a stranger under our wildcard":      r.passes(r.strange.cert(spiffe.Service(foreign, "default", "batch"))),
		"our identity from their authority":  r.passes(r.strange.cert(service("web"))),
		"our identity behind one of theirs":  r.passes(r.strange.sign(end, "spiffe://"+foreign+"/ns/x/svc/y", service("web").String())),
		"an authority that we know not":      r.passes(newAuthority(domain).cert(service("web"))),
		"a denied service that only listens": r.dial(r.own.cert(service("batch")), "raw", "mesh-tcp").hears("", greeting),
		"TCP to an HTTP port":                r.dial(r.own.cert(service("web")), "web", "mesh-tcp").get() != 0,
	} {
		if passes {
			t.Errorf("%s passes", name)
		}
	}
	if !r.dial(r.own.cert(service("web")), "raw", "mesh-tcp").hears("", greeting) {
		t.Error("an allowed caller doesn't hear an application that speaks first")
	}

	status, fields, seen := r.dial(r.own.cert(service("web")), "web", "http/1.1").ask("GET / HTTP/1.1\r\nHost: api\r\n" +
		"Mesh-Source: forged\r\nmesh_source: forged\r\nmesh.source: forged\r\nMesh-Peer: forged\r\nMesh-Any: forged\r\n" +
		"X-Forwarded-Client-Cert: forged\r\nX_Forwarded_Client_Cert: forged\r\nX-Forwarded-For: 192.0.2.1\r\nx_forwarded_for: forged\r\n")
	want := "Mesh-Source: default/web\r\nX-Forwarded-Client-Cert: By=" + service("api").String() + ";URI=" + service("web").String() +
		"\r\nX-Forwarded-For: 192.0.2.1,127.0.0.1\r\nX-Forwarded-Proto: http\r\n"
	if status != http.StatusOK || seen != want || fields.Get("Mesh-Error") != "" {
		t.Errorf("%d, with %v; the application saw\n%s\nwant\n%s", status, fields, seen, want)
	}
	status, fields, _ = r.dial(r.own.cert(service("batch")), "web", "http/1.1").ask("GET / HTTP/1.1\r\nHost: api\r\nMesh-Peer: " + service("web").String() + "\r\n")
	if status != http.StatusForbidden || fields.Get("Mesh-Error") != "denied" {
		t.Errorf("a denied caller that names another one: %d, with %v", status, fields)
	}
}

// outlastDrain returns when Envoy has closed what it began to drain before.
func outlastDrain() { <-time.After(envoytest.Drain + envoytest.Drain/2) }

func TestEnvoyCutsOnlyForLess(t *testing.T) {
	t.Parallel()
	r := newRig(t)
	r.enforce(allow("web"))
	session := r.dial(r.own.cert(service("web")), "raw", "mesh-tcp")
	if !session.hears("", greeting) {
		t.Fatal("no session")
	}
	r.leaves[0] = r.own.leaf(service("api"))
	r.enforce(allow("web"), allow("batch"))
	r.stop()
	r.startAgent()
	r.enforce(allow("web"), allow("batch"))
	r.enforce(allow("*"))
	outlastDrain()
	if !session.hears("a", "a") {
		t.Fatal("a renewal, more intentions or a restart of the agent have cut a session")
	}
	r.stop()
	r.startAgent()
	r.enforce(allow("batch"))
	check.Eventually(t, "a deny that came while the agent was away cuts the session", func() bool { return !session.hears("a", "a") })

	session = r.dial(r.own.cert(service("batch")), "raw", "mesh-tcp")
	if !session.hears("", greeting) {
		t.Fatal("no session")
	}
	ending := allow("batch")
	ending.Expires = new(time.Now().Add(time.Second))
	r.enforce(ending)
	check.Eventually(t, "the end of its intention cuts the session", func() bool { return !session.hears("a", "a") })
}

func TestEnvoyEndsIntentionsAndCertificatesAlone(t *testing.T) {
	t.Parallel()
	r := newRig(t)
	r.enforce()
	web, batch, cron := r.own.cert(service("web")), r.own.cert(service("batch")), r.own.cert(spiffe.Service(domain, "ops", "cron"))
	job := r.own.cert(spiffe.Service(domain, "ops", "job"))
	// A loaded machine may be too slow for the time before the end: then there is another round.
	for term := 2 * time.Second; ; term *= 2 {
		end := time.Now().Add(term)
		ending, lifted := allow("web"), intentions.Intention{Source: "ops/cron", Destination: "api", Action: intentions.Deny, Expires: &end}
		ending.Expires, r.plan.Policies[0].Facts.ObserveUntil = &end, end
		suspended := intentions.Intention{
			Source: "ops/job", Destination: "api", Action: intentions.Deny, Temporary: []intentions.Temporary{{Action: intentions.Allow, Expires: end}},
		}
		r.enforce(ending, lifted, suspended, allow("ops/*"))
		r.stop()
		kept := r.dial(r.own.sign(end, spiffe.Service(domain, "ops", "short").String()), "web", "http/1.1")
		right := kept.get() == http.StatusOK && r.dial(web, "web", "http/1.1").get() == http.StatusOK && r.dial(web, "raw", "mesh-tcp").hears("", greeting) &&
			r.dial(batch, "raw", "mesh-tcp").hears("", greeting) && r.dial(cron, "web", "http/1.1").get() == http.StatusForbidden &&
			r.dial(job, "web", "http/1.1").get() == http.StatusOK
		if !right && time.Until(end) < time.Second && term < patience {
			r.startAgent()
			continue
		}
		if !right {
			t.Fatal("wrong decisions before the end")
		}
		<-time.After(time.Until(end))
		if r.passes(web) || r.passes(batch) || !r.passes(cron) {
			t.Errorf("after the end, with no agent: web passes: %v, an observed namespace: %v, a lifted deny: %v", r.passes(web), r.passes(batch), r.passes(cron))
		}
		if r.passes(job) {
			t.Error("after its temporary access, the wildcard admits a caller that was denied")
		}
		if status := kept.get(); status != http.StatusForbidden {
			t.Errorf("a request on a connection whose certificate has ended: %d", status)
		}
		return
	}
}

func TestEnvoyRefusesRevokedKeysAndRemovedRoots(t *testing.T) {
	t.Parallel()
	r := newRig(t)
	stranger := spiffe.Service(foreign, "default", "web")
	policy := []intentions.Intention{allow("web"), allow(stranger.String())}
	r.enforce(policy...)
	stolen, good, strange := r.own.cert(service("web")), r.own.cert(service("web")), r.strange.cert(stranger)
	cuts := func(what string, session caller, next ca.Bundle) {
		if !session.hears("", greeting) {
			t.Fatal("no session")
		}
		r.plan.Bundle = next
		r.enforce(policy...)
		check.Eventually(t, what+" cuts a session", func() bool { return !session.hears("a", "a") })
	}
	cuts("the removal of its root", r.dial(strange, "raw", "mesh-tcp"), check.Must(ca.NewBundle(domain, r.own.root)))
	cuts("a revocation", r.dial(stolen, "raw", "mesh-tcp"), r.plan.Bundle.Revoke(ca.KeyOf(stolen.Leaf)))
	if r.passes(strange) || r.passes(stolen) || !r.passes(good) {
		t.Errorf("passes: under a removed root %v, a revoked key %v, another key of that service %v", r.passes(strange), r.passes(stolen), r.passes(good))
	}
	silent := r.dial(stolen, "raw", "mesh-tcp")
	_ = silent.SetDeadline(time.Now().Add(envoytest.Drain / 2))
	if silent.hears("", greeting) {
		t.Error("a revoked key hears an application that speaks first")
	}
	r.stop()
	if r.passes(stolen) {
		t.Error("a revoked key passes while the agent is away")
	}
}

func TestEnvoyReportsATakenPortAndStillDenies(t *testing.T) {
	t.Parallel()
	r := newRig(t)
	r.enforce(allow("web"))
	taken := listen(t)
	r.plan.Clusters = []proxy.Cluster{{Name: "db", Service: service("db"), Port: "default", Protocol: catalog.ProtocolTCP}}
	r.plan.Listeners = append(r.plan.Listeners, proxy.Listener{Name: "upstream", Kind: proxy.ListenUpstream, Address: taken.Addr().String(), Source: service("api"), Cluster: "db"})
	r.plan.Policies[0].Intentions = nil
	if st := r.offer(); !strings.Contains(st.Refused, taken.Addr().String()) || st.Applied.Revision != 1 {
		t.Errorf("refused %q, at plan %d", st.Refused, st.Applied.Revision)
	}
	check.Eventually(t, "the deny beside it is in force", func() bool {
		return r.dial(r.own.cert(service("web")), "web", "http/1.1").get() == http.StatusForbidden
	})
	_ = taken.Close()
	r.await(func(p feed.ProxyStatus) bool { return p.Current })
}

func TestEnvoyTakesResponsesUpToTheLimits(t *testing.T) {
	t.Parallel()
	r, app := newRig(t), listen(t)
	go func() {
		_ = http.Serve(app, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			count, _ := strconv.Atoi(r.FormValue("count"))
			size, _ := strconv.Atoi(r.FormValue("size"))
			w.Header()["Set-Cookie"] = slices.Repeat([]string{strings.Repeat("x", size)}, count)
		}))
	}()
	r.plan.Inbounds[0].Local, r.plan.Limits = app.Addr().String(), proxy.Limits{HeadBytes: 128 << 10, Fields: 200}
	r.enforce(allow("web"))
	for _, request := range []string{"GET /?count=150&size=1", "GET /?count=10&size=10000"} {
		if status, _, body := r.dial(r.own.cert(service("web")), "web", "http/1.1").ask(request + " HTTP/1.1\r\nHost: api\r\n"); status != http.StatusOK {
			t.Errorf("%s: %d %s", request, status, body)
		}
	}
}

func TestEnvoyDeniesSubsetOverrides(t *testing.T) {
	t.Parallel()
	r, address := newRig(t), ports.Address(t)
	r.plan.Clusters = []proxy.Cluster{{
		Name: "api", Service: service("api"), Port: "web", Protocol: catalog.ProtocolHTTP, Traffic: traffic.Plan{Override: true},
		Endpoints: []proxy.Endpoint{{Instance: "api", Node: "test", Address: r.plan.Listeners[0].Address, ServerName: r.plan.Inbounds[0].ServerName}},
	}}
	r.plan.Listeners = append(r.plan.Listeners, proxy.Listener{Name: "upstream", Kind: proxy.ListenUpstream, Address: address, Source: service("api"), Cluster: "api"})
	r.enforce(allow("api"))

	call := func(override string) (status int, seen string) {
		request := check.Must(http.NewRequestWithContext(t.Context(), http.MethodGet, "http://"+address, nil))
		if request.Close = true; override != "" {
			request.Header.Set("Mesh-Route", override)
		}

		response, err := http.DefaultClient.Do(request)
		if err != nil {
			return 0, err.Error()
		}
		defer response.Body.Close() //nolint:errcheck // read to its end

		return response.StatusCode, string(check.Must(io.ReadAll(response.Body)))
	}
	check.Eventually(t, "a request without the header passes", func() bool {
		status, _ := call("")
		return status == http.StatusOK
	})

	for override, want := range map[string]int{
		"api=v2": http.StatusForbidden, "db=v1, default/api = v2": http.StatusForbidden,
		"db=v2": http.StatusOK, "shop/api=v2": http.StatusOK, "api=, db=v2": http.StatusOK,
	} {
		if status, seen := call(override); status != want || strings.Contains(seen, override) {
			t.Errorf("%q: got status %d, want %d: %s", override, status, want, seen)
		}
	}
}
