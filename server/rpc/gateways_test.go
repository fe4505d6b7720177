package rpc_test

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/intentions/jwt"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/state"
)

func TestGatewayComesWithItsServices(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, _, callee := startRouted(t)
		topic := &meshpb.Topic{Kind: "gateway", Name: "default/web"}
		host, stranger := c.connect(c.join("vm-c", "web"), "s3", topic), c.connect(c.join("vm-d", "cron"), "s4", topic)
		host.reach(c.intention("cron", "api", intentions.Allow))
		callee.applied(c.update(func(tx *state.Tx) error {
			if err := state.Clusters.Put(tx, state.Singleton{}, state.Cluster{FeatureLevel: catalog.FeatureLevel}); err != nil {
				return err
			}
			return state.Gateways.PutRaw(tx, name("web"), []byte(`{"name":"web","sites":[{"service":"api","access":[{"jwt":{"provider":"sso"}}]}]}`))
		}))
		key := topicName(topic)
		if host.await(t, key, "spec", "api"); host.held[key][apiInstance] == "" {
			t.Errorf("the batch of the gateway has only %v", host.keys(key))
		}
		c.update(func(tx *state.Tx) error {
			return state.JWTProviders.Put(tx, "sso", intentions.JWTProvider{Name: "sso", Issuer: "new issuer", JWKSURL: "https://sso.invalid"})
		})
		at := c.intention("web", "api", intentions.Deny)
		if host.reach(at); host.held[key][apiInstance] != "" || !strings.Contains(host.held[key]["issuers"], "new issuer") {
			t.Errorf("with a provider, and without an intention: %v", host.held[key])
		}
		if stranger.reach(at); len(stranger.held[key]) > 0 {
			t.Errorf("a node that may not run it has %v", stranger.keys(key))
		}
	})
}

// Each provider is within its limits, but all together are more than an agent takes.
func TestKeysOfManyProvidersDoNotEndTheStream(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, _, callee := startRouted(t)
		gateway, policy := &meshpb.Topic{Kind: "gateway", Name: "default/web"}, &meshpb.Topic{Kind: "intentions", Name: "default/web"}
		host := c.connect(c.join("vm-c", "web"), "s3", gateway, policy)
		var keys, conditions []string
		for i := range jwt.MaxKeys {
			keys = append(keys, fmt.Sprintf(`{"kty":"RSA","kid":"%d","e":"AQAB","n":%q}`, i, strings.Repeat("_", 1364)))
		}
		in := intentions.Intention{Source: "cron", Destination: "web"}
		c.update(func(tx *state.Tx) error {
			return state.Clusters.Put(tx, state.Singleton{}, state.Cluster{FeatureLevel: catalog.FeatureLevel})
		})
		for i := range 25 {
			p := intentions.JWTProvider{Name: fmt.Sprint("p", i), Issuer: "sso", JWKS: `{"keys":[` + strings.Join(keys, ",") + `]}`}
			c.update(func(tx *state.Tx) error { return state.JWTProviders.Put(tx, p.Name, p) })
			in.Rules = append(in.Rules, intentions.Rule{Action: intentions.Allow, JWT: &intentions.JWTMatch{Provider: p.Name, Audiences: []string{"*"}}})
			conditions = append(conditions, fmt.Sprintf(`{"jwt":{"provider":%q}}`, p.Name))
		}
		callee.applied(c.update(func(tx *state.Tx) error {
			key, err := in.Key()
			if err != nil {
				return err
			}
			if err := state.Intentions.Put(tx, key, in); err != nil {
				return err
			}
			return state.Gateways.PutRaw(tx, name("web"), []byte(`{"name":"web","sites":[{"service":"api","access":[`+strings.Join(conditions, ",")+`]}]}`))
		}))
		host.await(t, topicName(gateway), "issuers", `"`)
		for _, item := range []string{host.held[topicName(gateway)]["issuers"], host.held[topicName(policy)]["facts"]} {
			if item != meshpb.TooLarge {
				t.Errorf("an item has %d bytes: %.40s", len(item), item)
			}
		}
	})
}
