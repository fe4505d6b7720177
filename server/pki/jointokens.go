package pki

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/pki/rotation"
	"github.com/meshd/meshd/server/state"
)

// maxListedTokens limits how many join tokens a rotation's status or a drill lists.
const maxListedTokens = 20

// RootStates returns a function that reports how root rotations affect a join token. The function returns "" for a token that is unaffected,
// can no longer be used anyway, or was stored without its roots.
func RootStates(s *state.Snapshot, now time.Time) func(acl.JoinToken) client.JoinTokenRootState {
	trust, _ := state.Trusts.Get(s, state.Singleton{})
	if trust.Err != nil || trust.Value.Serial == 0 { // the root was never rotated
		return func(acl.JoinToken) client.JoinTokenRootState { return "" }
	}
	cluster, _ := state.Clusters.Get(s, state.Singleton{})
	working, lasting := trust.Value.WorkingPins(cluster.Value.TrustDomain, now), trust.Value.LastingPins(cluster.Value.TrustDomain, now)
	return func(token acl.JoinToken) client.JoinTokenRootState {
		switch pin, err := ca.ParseHash(token.Roots); {
		case err != nil || !token.Pending(now):
			return ""
		case !slices.Contains(working, pin):
			return client.JoinTokenRootRetired
		case !slices.Contains(lasting, pin):
			return client.JoinTokenRootRetiring
		default:
			return ""
		}
	}
}

// reusableTokens returns the reusable join tokens that have not expired or reached their limit.
func reusableTokens(s *state.Snapshot, now time.Time) (all []acl.JoinToken) {
	for _, rec := range state.JoinTokens.All(s) {
		if t := rec.Value; t.Reusable() && t.Pending(now) {
			all = append(all, t)
		}
	}
	return all
}

// waitsForTokens reports whether a rotation is in a phase that waits for the reusable join tokens that it would break.
func waitsForTokens(r rotation.Rotation) bool {
	return r.Phase == rotation.Distributing && !r.CrossSigned && !r.Emergency && (r.Hold == nil || !r.Hold.Manual)
}

// blockingTokens returns the reusable join tokens that keep a rotation on hold. They aren't part of the stored hold, so that the rotation
// continues as soon as they are revoked.
func blockingTokens(s *state.Snapshot, r rotation.Rotation, now time.Time) []acl.JoinToken {
	if !waitsForTokens(r) {
		return nil
	}
	stateOf := RootStates(s, now)
	return slices.DeleteFunc(reusableTokens(s, now), func(t acl.JoinToken) bool { return stateOf(t) != client.JoinTokenRootRetiring })
}

// describeTokenHolds returns a sentence for each of the first few tokens that completes "the rotation is on hold".
func describeTokenHolds(tokens []acl.JoinToken) (all []string) {
	for _, t := range tokens[:min(len(tokens), maxListedTokens)] {
		all = append(all, fmt.Sprintf("until %s, because the reusable join token %s trusts only the old root; replace it after the rotation has started, then run %s",
			t.Expires.UTC().Format(time.RFC3339), t.Accessor, shell.Command("meshctl token join revoke %s", t.Accessor)))
	}
	return all
}

// tokenAlerts returns an alert for each reusable join token that a rotation has broken or is about to break.
func tokenAlerts(s *state.Snapshot, r rotation.Rotation, now time.Time) (all []client.Alert) {
	stateOf := RootStates(s, now)
	for _, t := range reusableTokens(s, now) {
		subject := fmt.Sprintf("join token %s for nodes %s", t.Accessor, t.Names())
		alert := client.Alert{
			ID: "join_token_root/" + t.Accessor, Code: "join_token_root", Severity: client.FactWarn, Command: recreateCommand(t),
			Cause: "it pins an earlier root certificate, which hosts need to verify the servers",
			Remedy: "create a new token, give it to the hosts, and run " + shell.Command("meshctl token join revoke %s", t.Accessor) +
				"; if Terraform manages the token, run terraform apply instead",
		}
		switch root := stateOf(t); {
		case root == "":
			continue
		case root == client.JoinTokenRootRetired:
			alert.Severity, alert.Summary = client.FactFail, subject+" no longer works after a root rotation"
		case waitsForTokens(r):
			alert.Summary = fmt.Sprintf("the root rotation is on hold until %s is revoked or expires on %s", subject, t.Expires.UTC().Format(time.DateOnly))
			alert.Cause = "the new root is not cross-signed, and the token trusts only the old root"
			alert.Remedy += "; to continue now and break the token, run meshctl ca rotate --hold 0s"
		case r.Running():
			alert.Summary = subject + " will stop working during the root rotation in progress"
		default:
			alert.Summary = subject + " will stop working at the next root rotation"
		}
		all = append(all, alert)
	}
	return all
}

// recreateCommand returns the command that creates a reusable join token with the same settings.
func recreateCommand(t acl.JoinToken) string {
	words := []string{shell.Command("meshctl token join --name-prefix %s --services %s --max-uses %s --ttl %s",
		t.NamePrefix, strings.Join(t.Services, ","), strconv.Itoa(t.MaxUses), catalog.Duration(t.Expires.Sub(t.Created)).String())}
	if t.ForgetAfter > 0 {
		words = append(words, "--forget-after", t.ForgetAfter.String())
	}
	if t.Takeover {
		words = append(words, "--takeover")
	}
	return strings.Join(words, " ")
}
