package server_test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/kube/kubetest"
	"github.com/meshd/meshd/internal/platform/sts"
	"github.com/meshd/meshd/server"
	"github.com/meshd/meshd/server/attest"
	"github.com/meshd/meshd/server/attest/attesttest"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
)

// later demands a refusal that the host tries again after.
func (a *admissions) later(platform, node string, d document, cause string) {
	a.t.Helper()
	if _, err := a.show(platform, node, d); status.Code(err) != codes.Unavailable || !strings.Contains(err.Error(), cause) {
		a.t.Errorf("%s: %v, want unavailable and %q", platform, err, cause)
	}
}

// pods is a server that knows a stand-in for Kubernetes, and admits its pods in "shop".
type pods struct {
	*admissions

	api    *kubetest.API
	signer attesttest.Signer
}

func newPods(t *testing.T, jwksURL string) pods {
	t.Helper()
	p := pods{signer: attesttest.SharedSigner("Kubernetes stand-in")}
	p.api = kubetest.New(p.signer.JWKS())
	to, stop, err := p.api.Serve(nil, t.TempDir())
	t.Cleanup(stop)
	p.admissions = newAdmissions(t, func(c *server.Config) {
		c.Kubernetes = attest.Clusters{{Name: "prod", JWKSURL: jwksURL, Connection: to}}
	})
	p.ok(err)
	p.put(catalog.JoinRule{
		Name: "kubernetes", Kubernetes: &catalog.KubernetesProof{Cluster: "prod", Audience: "mesh", Issuer: "https://kubernetes.default.svc"},
		Match: map[string]string{"namespace": "shop"}, Node: "pod-{pod_uid}", Namespace: "{namespace}", Services: []string{"{service_account}"},
	})
	return p
}

// set makes a pod whose UID is its name, unless metadata says otherwise.
func (p pods) set(name, phase, metadata string) {
	p.api.Put("pods/shop/"+name, fmt.Sprintf(`{"metadata":{"uid":%q%s},"spec":{"serviceAccountName":"web"},"status":{"phase":%q}}`, name, metadata, phase))
}

func (p pods) signed(claims attesttest.Claims) document {
	return func(ca.Challenge) string { return p.signer.JWT(claims) }
}

func (p pods) token(name string) document {
	return p.signed(attesttest.PodClaims("shop", "web", name, name, time.Now()))
}

const terminating = `,"deletionTimestamp":"2030-01-01T00:00:00Z"`

func TestProofOfPod(t *testing.T) {
	t.Parallel()
	p, now := newPods(t, ""), time.Now()
	p.set("a", "Pending", "")
	p.set("ends", "Running", terminating)
	p.set("done", "Succeeded", "")
	p.set("again", "Running", `,"uid":"successor"`)
	p.api.Put("pods/bank/a", `{"metadata":{"uid":"a"},"spec":{"serviceAccountName":"web"}}`)
	good, stranger := attesttest.PodClaims("shop", "web", "a", "a", now), pods{signer: attesttest.NewSigner("Kubernetes stand-in", nil)}
	for cause, d := range map[string]document{
		"the token's audience is":                 p.signed(good.With("aud", "https://kubernetes.default.svc")),
		"the token's issuer is":                   p.signed(good.With("iss", "other")),
		"the token expired at":                    p.signed(attesttest.PodClaims("shop", "web", "a", "a", now.Add(-time.Hour))),
		"use one that expires within":             p.signed(good.With("exp", now.AddDate(1, 0, 0).Unix())),
		"is not bound to a pod":                   p.signed(attesttest.PodClaims("shop", "web", "", "", now)),
		`claim namespace is "bank"`:               p.signed(attesttest.PodClaims("bank", "web", "a", "a", now)),
		"but the pod runs as web":                 p.signed(attesttest.PodClaims("shop", "db", "a", "a", now)),
		"does not match any of the issuer's keys": stranger.signed(good),
		"shop/ends is terminating":                p.token("ends"),
		"(done) is no longer running":             p.token("done"),
		"(again) is no longer running":            p.token("again"),
		"shop/gone (gone) is no longer running":   p.token("gone"),
	} {
		p.refuses("kubernetes", "pod-a", d, cause)
	}
	p.admits("kubernetes", "pod-a", p.signed(good))
	p.refuses("kubernetes", "pod-a", p.signed(good), "was already used")
	var node struct{ Spec catalog.Node }
	if call(t, p.local(), http.MethodGet, "http://x/v1/nodes/pod-a", "", "", &node); !slices.Equal(node.Spec.Services, []string{"shop/web"}) {
		t.Errorf("the pod may run %v", node.Spec.Services)
	}
}

// On EKS, tokens for other audiences are signed with keys that the API server doesn't publish.
func TestKeysOfPodsElsewhere(t *testing.T) {
	t.Parallel()
	outside := attesttest.NewSigner("issuer stand-in", nil)
	issuer := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { _, _ = fmt.Fprint(w, outside.JWKS()) }))
	t.Cleanup(issuer.Close)
	p := newPods(t, issuer.URL)
	p.signer = outside
	p.set("a", "Running", "")
	p.admits("kubernetes", "pod-a", p.token("a"))
}

// TestNodeEndsWithPod: a node is drained and deleted on the API server's word, and on no other.
func TestNodeEndsWithPod(t *testing.T) {
	t.Parallel()
	p := newPods(t, "")
	awaits := func(node, change string) {
		t.Helper()
		p.audited(node+" "+change, func(r client.AuditRecord) bool {
			return r.Who == "kubernetes:prod" && slices.Contains(r.Changes, client.AuditChange{Kind: client.KindNode, Name: node, Change: change})
		})
	}
	for _, name := range []string{"stays", "ends", "evicted", "again", "gone"} {
		p.set(name, "Running", "")
		p.admits("kubernetes", "pod-"+name, p.token(name))
	}
	p.set("ends", "Running", terminating)
	awaits("pod-ends", "drained")

	var refused atomic.Int32
	p.api.Refuse(func(*http.Request) int { refused.Add(1); return http.StatusNotFound })
	p.set("new", "Pending", "")
	p.later("kubernetes", "pod-new", p.token("new"), "404")
	check.Eventually(t, "a list has failed", func() bool { return refused.Load() > 2 })
	p.set("evicted", "Failed", "")
	p.set("again", "Running", `,"uid":"successor"`)
	p.api.Delete("pods/shop/gone")
	p.api.Delete("pods/shop/ends")
	if !p.node(http.MethodGet, "pod-gone") {
		t.Error("a node was deleted while the API gave no answer")
	}
	p.api.Refuse(nil)
	for _, name := range []string{"ends", "evicted", "again", "gone"} {
		awaits("pod-"+name, "deleted")
	}
	if !p.node(http.MethodGet, "pod-stays") {
		t.Error("the node of a running pod was deleted")
	}
}

func TestProofOfTask(t *testing.T) {
	t.Parallel()
	const task = "0123456789abcdef0123456789abcdef"
	var away atomic.Bool
	api := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if away.Load() {
			http.Error(w, "<ErrorResponse><Error><Code>Throttling</Code></Error></ErrorResponse>", http.StatusBadRequest)
			return
		}
		attesttest.STS(w, r)
	}))
	t.Cleanup(api.Close)
	a := newAdmissions(t, func(c *server.Config) { c.ECS = attest.Regions{{Region: attesttest.Region, STSAddress: api.URL}} })
	a.put(catalog.JoinRule{Name: "ecs", ECS: &catalog.ECSProof{Accounts: []string{attesttest.Account}}, Match: map[string]string{"role": "web"}, Node: "task-{task_id}"})
	signed := func(account, role, session string, change func(*sts.Call)) document {
		return func(c ca.Challenge) string {
			call := sts.Sign(attesttest.RoleCredentials(account, role, session), attesttest.Region, c.Audience(), time.Now())
			if change != nil {
				change(&call)
			}
			text, err := json.Marshal(call)
			a.ok(err)
			return string(text)
		}
	}
	changed := func(change func(*sts.Call)) document { return signed(attesttest.Account, "web", task, change) }
	good, node := changed(nil), "task-"+task
	for cause, d := range map[string]document{
		`the task's account_id is "999999999999"`: signed("999999999999", "web", task, nil),
		`claim role is "db"`:                      signed(attesttest.Account, "db", task, nil),
		"is not a task role":                      signed(attesttest.Account, "web", "alice", nil),
		"SignatureDoesNotMatch":                   func(ca.Challenge) string { return good(ca.Challenge{}) }, // made for another key
		"synchronize the clocks":                  changed(func(c *sts.Call) { c.Time = c.Time.Add(-time.Hour) }),
		"not a signed STS request":                changed(func(c *sts.Call) { c.Signature += ", SignedHeaders=host" }),
		"run meshd sidecar ecs":                   func(ca.Challenge) string { return "" },
	} {
		a.refuses("ecs", node, d, cause)
	}
	a.later("ecs", node, changed(func(c *sts.Call) { c.Region = "us-east-1" }), `no ecs entry for region "us-east-1"`)
	away.Store(true)
	a.later("ecs", node, good, "400")
	away.Store(false)
	a.admits("ecs", node, good)
	a.refuses("ecs", node, changed(nil), task)
}
