package state

import "github.com/meshd/meshd/server/acl"

// A PipelineEpoch is a random ID that a join rule's valid logins share. Changing or deleting the rule deletes it,
// and the next login creates another. A revision can't serve as the ID, because a large apply renumbers them all.
type PipelineEpoch struct {
	ID string `json:"id"`
}

// PipelineEpochs is keyed by the join rule's name.
var PipelineEpochs = byName[PipelineEpoch]("pipeline-epoch")

// RevokedByRule reports whether a token is a pipeline's login whose join rule has been changed or deleted.
func RevokedByRule(r Reader, token acl.Token) bool {
	login := token.Pipeline
	if login == nil {
		return false
	}

	rule, exists := JoinRules.Get(r.snapshot(), login.Rule)
	epoch, started := PipelineEpochs.Get(r.snapshot(), login.Rule)

	return !exists || !started || epoch.Value.ID != login.Epoch || RuleDigest(rule.Value) != login.RuleDigest
}
