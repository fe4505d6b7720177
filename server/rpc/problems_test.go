package rpc_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/state"
)

// problems returns what every server knows of a node.
func (c *several) problems(node string) (codes []catalog.ProblemCode) {
	c.t.Helper()
	rec, _ := state.NodeStatuses.Get(c.servers["s3"].state.Snapshot(), node)
	for _, p := range rec.Value.Problems {
		codes = append(codes, p.Code)
	}
	return codes
}

// complain sends what is broken on a host.
func (s *session) complain(tb testing.TB, problems ...catalog.Problem) {
	tb.Helper()
	s.up <- &meshpb.SyncRequest{Message: &meshpb.SyncRequest_Problems{Problems: &meshpb.Problems{List: encode(tb, problems)}}}
}

// TestProblemsOfHosts: what an agent says is broken is known to all servers, for as long
// as it says so, and is written only when it changes.
func TestProblemsOfHosts(t *testing.T) {
	t.Parallel()
	cluster3(t, func(t *testing.T, c *several) { //nolint:thelper // the body of the test
		leaf := c.nodes(1)[0]
		disk := catalog.Problem{Code: catalog.ProblemDisk, Severity: catalog.SeverityError, Text: "no space left\non device"}
		down := catalog.Problem{Code: catalog.ProblemProxyDown, Severity: catalog.SeverityDown, Text: "no mesh-proxy"}
		s, err := c.servers["s1"].tryPipe(as(t.Context(), leaf), &meshpb.Hello{FeatureLevel: catalog.FeatureLevel, Session: "a", Problems: encode(t, []catalog.Problem{disk})})
		if err != nil {
			t.Fatal(err)
		}
		s.beat(t.Context())
		wait(0)
		if diff := cmp.Diff([]catalog.ProblemCode{"disk"}, c.problems("vm-0")); diff != "" {
			t.Errorf("after Hello: %s", diff)
		}
		s.complain(t, disk, down, catalog.Problem{Code: "Not a code"})
		wait(time.Second)
		if diff := cmp.Diff([]catalog.ProblemCode{"proxy_down", "disk"}, c.problems("vm-0")); diff != "" {
			t.Errorf("the worst comes first: %s", diff)
		}
		revision := c.servers["s1"].state.Snapshot().Position().Revision
		for range 100 {
			s.complain(t, disk, down)
		}
		wait(time.Minute)
		if now := c.servers["s1"].state.Snapshot().Position().Revision; now != revision {
			t.Errorf("the same problems made %d writes", now-revision)
		}
		s.up <- &meshpb.SyncRequest{Message: &meshpb.SyncRequest_Problems{Problems: &meshpb.Problems{}}}
		wait(time.Second)
		if got := c.problems("vm-0"); got != nil {
			t.Errorf("all is well, and still %v", got)
		}
		s.complain(t, disk)
		wait(time.Second)
		// An agent that says nothing, as one from before there was anything to say.
		s.hangUp()
		again := c.servers["s2"].dialPipe(leaf, "a")
		wait(0)
		if got := c.problems("vm-0"); got != nil {
			t.Errorf("of an agent that tells none: %v", got)
		}
		again.hangUp()
	})
}

// TestManyProblemsAtOnce: when something breaks everywhere, it takes fewer commits than
// there are hosts.
func TestManyProblemsAtOnce(t *testing.T) {
	t.Parallel()
	cluster3(t, func(t *testing.T, c *several) { //nolint:thelper // the body of the test
		const hosts = 100
		var streams []*session
		for i, leaf := range c.nodes(hosts) {
			s := c.servers["s1"].dialPipe(leaf, fmt.Sprint("a", i))
			s.beat(t.Context())
			streams = append(streams, s)
		}
		wait(time.Second)
		revision := c.servers["s1"].state.Snapshot().Position().Revision
		for _, s := range streams {
			s.complain(t, catalog.Problem{Code: catalog.ProblemUnreachable, Service: "web", Text: "it does not answer"})
		}
		wait(10 * time.Second)
		if writes := c.servers["s1"].state.Snapshot().Position().Revision - revision; writes > hosts/10 {
			t.Errorf("%d hosts made %d writes", hosts, writes)
		}
		if got := c.problems("vm-99"); len(got) != 1 {
			t.Errorf("of the last one: %v", got)
		}
		for _, s := range streams {
			s.hangUp()
		}
	})
}

// Kinds and subjects are validated, reach the other servers, and don't raise the feature level.
func TestProblemKinds(t *testing.T) {
	t.Parallel()
	cluster3(t, func(t *testing.T, c *several) { //nolint:thelper // the body of the test
		sent := []catalog.Problem{
			{Code: "unreachable", Severity: "error", Kind: "timeout", Reason: "connect-failed"},
			{Code: "plan", Severity: "error", Kind: "omitted", Subject: "a\t" + strings.Repeat("b", 500)},
			{Code: "disk", Severity: "error", Kind: "Not a kind", Subject: "x", Reason: "a\tb\tc"},
		}
		want := []catalog.Problem{
			sent[0],
			{Code: "plan", Severity: "error", Kind: "omitted", Subject: "a " + strings.Repeat("b", 122) + "…"},
			{Code: "disk", Severity: "error", Reason: "a b c"},
		}

		levelBefore := c.servers["s2"].state.Snapshot().FeatureLevel()

		_, err := c.servers["s1"].tryPipe(as(t.Context(), c.nodes(1)[0]), &meshpb.Hello{FeatureLevel: catalog.FeatureLevel, Session: "a", Problems: encode(t, sent)})
		if err != nil {
			t.Fatal(err)
		}
		wait(time.Second)

		status, _ := state.NodeStatuses.Get(c.servers["s2"].state.Snapshot(), "vm-0")
		if !slices.Equal(status.Value.Problems, want) {
			t.Error(cmp.Diff(want, status.Value.Problems))
		}

		levelAfter := c.servers["s2"].state.Snapshot().FeatureLevel()
		if levelAfter != levelBefore {
			t.Errorf("the report raised the feature level from %d to %d", levelBefore, levelAfter)
		}
	})
}
