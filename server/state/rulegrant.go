package state

import (
	"encoding/json"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/acl"
)

// A RuleGrant records which version of a join rule admitted a host, and with which services. A host's claims aren't stored, so a restore
// uses it to decide whether the snapshot's version of the rule would have done the same.
type RuleGrant struct {
	Digest   string   `json:"digest"` // see RuleDigest
	Services []string `json:"services,omitempty"`
}

// RuleDigest returns a hash of the parts of a join rule whose effect depends on a host's attestation.
func RuleDigest(rule catalog.JoinRule) string {
	rule.Replace = false
	rule.Takeover = false
	rule.ForgetAfter = 0

	usesClaim := func(template string) bool { return strings.Contains(template, "{") }
	if !usesClaim(rule.Namespace) && !slices.ContainsFunc(rule.Services, usesClaim) {
		rule.Namespace = ""
		rule.Services = nil
	}

	encoded, _ := json.Marshal(rule) // our own struct always marshals

	return acl.Hash(encoded)
}
