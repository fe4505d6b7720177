package acl

// A Pipeline records which join rule a CI job logged in through.
type Pipeline struct {
	Rule string `json:"rule"`
	// RuleDigest identifies the version of the rule. The login is valid only while that version is current.
	RuleDigest string `json:"rule_digest"`
	// Epoch is the rule's epoch at login. Unlike the digest, it doesn't recur when a change is undone.
	Epoch string `json:"epoch"`
	// Actor is the user who started the job, and Commit is what it runs. Both come from the verified identity token.
	Actor  string `json:"actor,omitempty"`
	Commit string `json:"commit,omitempty"`
}

// PipelinePrefix starts the name of a pipeline in the audit log and in CreatedBy. The rule's name follows, because
// unlike a repository's name, it is unique across issuers.
const PipelinePrefix = "pipeline:"

// IsSession reports whether the token is a user's or a pipeline's login.
func (t Token) IsSession() bool { return t.User != "" || t.Pipeline != nil }

// PipelineRule returns the join rule that a pipeline's login came from, or "" for any other token.
func (t Token) PipelineRule() string {
	if t.Pipeline == nil {
		return ""
	}

	return t.Pipeline.Rule
}
