package api

import (
	"cmp"
	"crypto/rand"
	"fmt"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

const (
	// pipelineTTL is the lifetime of a pipeline's login.
	pipelineTTL = time.Hour
	// maxPipelineLogins is the maximum number of logins per join rule. A further login revokes the oldest.
	maxPipelineLogins = 256
)

// pipelineToken verifies a CI job's identity token, and returns the API token that the rule grants to it.
func (l workloadLogins) pipelineToken(c *call, rule catalog.JoinRule, jwt string) (acl.Token, string, error) {
	verified, err := l.api.proofs.JWT(c.Context(), *rule.JWT, jwt)
	if err != nil {
		return acl.Token{}, "", err
	}

	name := catalog.PipelineName(verified.Claims)
	if err := rule.AdmitPipeline(verified.Claims); err != nil {
		return acl.Token{}, "", fmt.Errorf("pipeline %s: %w", name, err)
	}

	if len(rule.Login.Policies) == 0 {
		return acl.Token{}, "", fmt.Errorf("pipeline %s: the rule's access policies were deleted: update the rule", name)
	}

	token, secret := acl.NewToken("", name, l.api.cfg.Now())
	job := jobOf(verified.Claims)
	token.Pipeline = &acl.Pipeline{Rule: rule.Name, RuleDigest: state.RuleDigest(rule), Actor: job.Actor, Commit: job.Commit}
	token.Policies = rule.Login.Policies
	token.Expires = new(token.Created.Add(pipelineTTL))
	token.Generated = true
	token.CreatedBy = "join_rule:" + rule.Name

	return token, secret, nil
}

// jobOf returns the user and the commit in an identity token of GitHub Actions or GitLab.
func jobOf(claims catalog.Claims) client.Claims {
	claim := func(name string) string { return strings.Join(claims[name], ",") }

	return client.Claims{Actor: cmp.Or(claim("actor"), claim("user_login")), Commit: claim("sha")}.Valid()
}

// storePipelineLogin stores a login in its rule's current epoch, and starts one if there is none.
func storePipelineLogin(tx *state.Tx, hash string, token acl.Token) error {
	login := *token.Pipeline

	epoch, _ := state.PipelineEpochs.Get(tx, login.Rule)
	if epoch.Value.ID == "" {
		epoch.Value.ID = rand.Text()
		if err := state.PipelineEpochs.Put(tx, login.Rule, epoch.Value); err != nil {
			return err
		}
	}

	login.Epoch = epoch.Value.ID
	token.Pipeline = &login
	forgetPipelineLogins(tx, token)

	return state.Tokens.Put(tx, hash, token)
}

// expireIfRevoked returns a token as it should be reported. A login that ended with its rule is still stored, but
// must not look valid.
func expireIfRevoked(r state.Reader, token acl.Token, now time.Time) acl.Token {
	if !token.Expired(now) && state.RevokedByRule(r, token) {
		token.Expires = new(now.UTC())
	}

	return token
}

// forgetPipelineLogins makes room for a new login by removing some expired logins, and the rule's oldest ones
// beyond maxPipelineLogins.
func forgetPipelineLogins(tx *state.Tx, next acl.Token) {
	var expired []string
	own := map[string]acl.Token{}

	for hash, rec := range state.Tokens.All(tx) {
		switch token := rec.Value; {
		case token.Pipeline == nil:
		case token.Expired(next.Created):
			expired = append(expired, hash)
		case token.Pipeline.Rule == next.Pipeline.Rule:
			own[hash] = token
		}
	}

	gone := append(oldestBeyond(own, maxPipelineLogins), expired...)
	for _, hash := range gone[:min(len(gone), maxForgotten)] {
		state.Tokens.Delete(tx, hash)
	}
}
