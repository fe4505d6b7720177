package consulapi

import (
	"context"
	"errors"
	"maps"
	"net/http"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/meshd/meshd/agent/consul/consulkv"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
)

const (
	// tokenPrefix starts every secret that the servers generate, and minSecret is the minimum length of one that an operator supplies.
	tokenPrefix, minSecret = "mesht_", 32
	// tokenSeparator joins a meshd token and a Consul token, for a client that can send only one.
	tokenSeparator = ":"

	// problemAge is how long a failed request is reported. Nomad's templates retry every minute.
	problemAge  = 2 * time.Minute
	noKVProblem = "a client on this host uses Consul's KV store or sessions, which meshd doesn't have, so Nomad templates that read a key hang: " +
		"set consul_api.kv in agent.hcl to forward these requests to Consul's servers, or move the keys to Nomad variables (nomadVar)"
	noTokenProblem = "Consul denied a KV or session request from a client that has only a meshd token, so Nomad templates that read a key may hang: " +
		"keep Nomad's auth method in Consul, or give the client both tokens as MESHD_TOKEN:CONSUL_TOKEN (see docs/guide/consul.md)"
)

// consulSecret is the format of the secrets that Consul generates.
var consulSecret = regexp.MustCompile(`^[[:xdigit:]]{8}(-[[:xdigit:]]{4}){3}-[[:xdigit:]]{12}$`)

// splitToken returns the parts of MESHD_TOKEN:CONSUL_TOKEN. Any other token is returned as the first part.
func splitToken(token string) (mesh, consul string) {
	if strings.HasPrefix(token, tokenPrefix) {
		mesh, consul, _ = strings.Cut(token, tokenSeparator)
		return mesh, consul
	}

	// A secret that an operator chose can contain the separator, so only Consul's own format marks a second part.
	at := strings.LastIndex(token, tokenSeparator)
	if at >= minSecret && consulSecret.MatchString(token[at+1:]) {
		return token[:at], token[at+1:]
	}

	return token, ""
}

// keyValue serves KV, session and transaction requests. It decides which token Consul sees.
type keyValue struct {
	server *Server
	consul *consulkv.Forwarder // nil without consul_api.kv
	known  consulTokens

	mu       sync.Mutex
	reported map[string]time.Time // by problem
}

func newKeyValue(s *Server) *keyValue {
	k := &keyValue{server: s, known: consulTokens{host: &s.host}, reported: map[string]time.Time{}}
	if s.cfg.KV != nil {
		k.consul = consulkv.New(*s.cfg.KV, consulkv.Host{
			Log: s.host.Log, Dir: s.host.Dir, Node: s.host.Node, Checks: k.checks, ChecksChanged: s.host.Checks.Changed, Report: k.report,
			Address: func() string { address, _ := splitAddress(s.host.MeshAddress()); return address },
		})
	}
	return k
}

func (k *keyValue) ServeHTTP(w http.ResponseWriter, req *http.Request) {
	c := &call{Request: req, query: req.URL.Query()}
	token, verified, err := k.consulToken(req.Context(), c)
	if err != nil {
		f := failureOf(err)
		http.Error(w, f.text, f.status)
		return
	}

	switch status := k.consul.Serve(w, req, token); {
	case verified && (status == http.StatusOK || status == http.StatusNotFound):
		k.known.add(token)
	case status != http.StatusForbidden:
	case token != "" && k.server.usesDefaultToken(c):
		k.server.defaultToken.consul.Check() // the token may only lack access to this key
	case token == "" && c.sentToken() != "":
		k.report(noTokenProblem)
	}
}

// consulToken returns the token to send to Consul, which is never a meshd token. verified is set if the servers had to confirm that.
func (k *keyValue) consulToken(ctx context.Context, c *call) (token string, verified bool, err error) {
	if k.consul == nil {
		k.report(noKVProblem)
		return "", false, fail(http.StatusNotImplemented, "meshd has no KV store or sessions: set consul_api.kv in agent.hcl to forward these requests to Consul")
	}

	whole, err := k.server.tokenOf(c)
	if err != nil && c.sentToken() != "" {
		return "", false, err
	}

	first, token := splitToken(whole) // without a default token, the request is anonymous
	switch {
	case consulSecret.MatchString(token): // the client has marked it as Consul's
		return token, false, nil
	case token != "":
	case c.sentToken() == "" || strings.Contains(first, tokenSeparator): // either side of the separator could be a meshd secret
		return "", false, nil
	default:
		token = first
	}

	switch {
	case strings.Contains(token, tokenPrefix):
		return "", false, nil
	case len(token) < minSecret || k.known.has(token):
		return token, false, nil
	}

	if isMesh, err := k.isMeshSecret(ctx, token); isMesh || err != nil {
		return "", false, err
	}

	return token, true, nil
}

// isMeshSecret asks the servers whether a secret is theirs. An operator can choose any secret, including a UUID.
func (k *keyValue) isMeshSecret(ctx context.Context, secret string) (bool, error) {
	who := k.server.enter(secret)
	if who == nil {
		return false, errTooManyTokens
	}
	defer k.server.leave(who)

	err := who.confirmOrCached(ctx)
	if errors.Is(err, errToken) {
		return false, nil
	}

	return err == nil, err
}

// addConsulToken returns the secret for a workload that has logged in. A task also logs in to Consul, so that its templates can read the
// same keys as before.
func (k *keyValue) addConsulToken(ctx context.Context, req client.WorkloadLogin, issued client.NewToken) (string, error) {
	if w := issued.Token.Workload; k.consul == nil || w == nil || w.Service != "" {
		return issued.Secret, nil
	}
	token, err := k.consul.Login(ctx, req.Rule, req.JWT)
	if token == "" {
		return issued.Secret, err
	}
	return issued.Secret + tokenSeparator + token, nil
}

// checks returns the statuses that /v1/agent/checks lists to a token that can read the whole namespace.
func (k *keyValue) checks(namespace string) map[string]string {
	reader := new(caller)
	reader.rights.Store(&rights{Whoami: client.Whoami{Rules: catalog.WorkloadRules([]string{namespace}, "")}})
	statuses := map[string]string{}
	for _, l := range k.server.locals(&call{Request: new(http.Request), query: url.Values{"ns": {namespace}}, who: reader}, withChecks) {
		for _, check := range l.checks {
			statuses[check.CheckID] = check.Status
		}
	}
	return statuses
}

func (k *keyValue) report(problem string) {
	k.mu.Lock()
	_, known := k.reported[problem]
	k.reported[problem] = time.Now()
	k.mu.Unlock()
	if !known {
		k.server.publish()
	}
}

// problems returns the recent ones.
func (k *keyValue) problems() []string {
	k.mu.Lock()
	defer k.mu.Unlock()
	maps.DeleteFunc(k.reported, func(_ string, at time.Time) bool { return time.Since(at) > problemAge })
	return slices.Sorted(maps.Keys(k.reported))
}
