package consulapi

import (
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"

	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/catalogpb"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
)

func instanceItem(id int, drain bool) client.Item {
	spec := catalog.Instance{
		Service: "api", Node: "a", ID: fmt.Sprint(id),
		Ports: []catalog.InstancePort{{Name: "admin", Port: 1}, {Name: "http", Port: 2}},
	}

	return client.Item{
		Kind:   client.KindInstance,
		Name:   "api/a/" + spec.ID,
		Ref:    client.Ref{Kind: client.KindInstance, Parts: []string{"default", "api", "a", spec.ID}},
		Spec:   check.Must(json.Marshal(spec)),
		Status: fmt.Appendf(nil, `{"health":"passing","drain":%t}`, drain),
	}
}

func deletionOf(item client.Item) client.Item {
	return client.Item{Kind: item.Kind, Name: item.Name, Ref: item.Ref}
}

func TestCommit(t *testing.T) {
	t.Parallel()

	m := newMirror(new(clock))
	commit := func(items ...client.Item) { m.commit(items, &catalogpb.Commit{}) }

	commit(instanceItem(1, false), instanceItem(2, false))
	tagsIndex := m.indexOf(topic{kind: topicTags})

	commit(client.Item{
		Kind: client.KindService,
		Ref:  client.Ref{Parts: []string{"default", "api"}},
		Spec: []byte(`{"default_port":"http"}`),
	})

	if m.instances["api/a/1"].port.Name != "http" || m.indexOf(topic{kind: topicTags}) != tagsIndex {
		t.Error("a new default port must change the instances, but not the list of services")
	}

	commit(instanceItem(1, true), deletionOf(instanceItem(1, true)))

	if len(m.departed) != 1 || len(m.members(nodeTopic("a"))) != 1 {
		t.Errorf("after a drain and a removal in one batch: departed %v, on the node %v", m.departed, m.members(nodeTopic("a")))
	}

	var received inventory

	received.record(instanceItem(2, false), catalogpb.Sum{})
	commit(received.clearBuckets([]uint32{catalogpb.BucketOf("api/a/2")})...)

	if len(m.instances) != 0 || m.indexOf(topic{kind: topicTags}) == tagsIndex {
		t.Error("an instance outlived its replaced bucket")
	}
}

func TestJournalSavesOnlyChanges(t *testing.T) {
	t.Parallel()

	disk := journal{dir: check.Must(statedir.Open(filepath.Join(t.TempDir(), "state")))}
	m := newMirror(new(clock))
	mirrors := map[[32]byte]*mirror{{1}: m}
	random := rand.New(rand.NewPCG(1, 2))

	for id := range 30 {
		m.commit([]client.Item{instanceItem(id, false)}, &catalogpb.Commit{})
	}

	whole := check.Must(disk.save(mirrors))
	checkpoints := 0

	for range 40 {
		items := []client.Item{instanceItem(random.IntN(5), random.IntN(2) == 0), {
			Kind: client.KindNode, Name: "a", Spec: []byte(`{"name":"a"}`),
			Status: fmt.Appendf(nil, `{"state":"connected","address":"192.0.2.%d:1"}`, random.IntN(9)),
		}}

		for i := range items {
			if random.IntN(3) == 0 {
				items[i] = deletionOf(items[i])
			}
		}

		m.commit(items, &catalogpb.Commit{})

		if check.Must(disk.save(mirrors)) > whole/5 {
			checkpoints++
		}

		loaded := check.Must(disk.load())[fmt.Sprintf("%x", [32]byte{1})].mirror(new(clock))

		diff := cmp.Diff(m.takeUnsaved(true), loaded.takeUnsaved(true), cmpopts.IgnoreFields(savedMirror{}, "Current"))
		if diff != "" {
			t.Fatalf("the saved mirror differs (-memory +disk):\n%s", diff)
		}
	}

	if checkpoints != 1 {
		t.Errorf("wrote the whole mirror %d times, want once", checkpoints)
	}

	check.Must(disk.save(nil))

	if len(check.Must(disk.load()))+len(check.Must(disk.dir.Names(segmentSuffix))) != 0 {
		t.Error("a removed mirror is still on disk")
	}
}

func TestBridgeIdentitiesAreNotListed(t *testing.T) {
	t.Parallel()

	item := instanceItem(1, false)
	item.Spec = check.Must(json.Marshal(catalog.Instance{Service: "api", Node: "a", ID: consul.CallerID}))

	m := newMirror(new(clock))
	m.commit([]client.Item{item}, &catalogpb.Commit{})

	if len(m.instances) != 0 {
		t.Errorf("got the instances %v, want none", m.instances)
	}
}

func TestOutageSavesTheMirrorAtOnce(t *testing.T) {
	t.Parallel()

	synctest.Test(t, func(t *testing.T) {
		s, m := newLoadedMirror()
		s.host.Dir = check.Must(statedir.Open(filepath.Join(t.TempDir(), "state")))
		s.callers[m.who.key], m.onOutage = m.who, s.outage.Announce

		go saveMirrors(t.Context(), s)
		t.Cleanup(synctest.Wait)

		addInstances(m, 0, 500) // enough to delay the next save
		time.Sleep(changes.IdleInterval)
		synctest.Wait()

		item := instanceItem(1, false)
		m.commit([]client.Item{item}, &catalogpb.Commit{})
		m.mark(errNoServer)
		synctest.Wait()

		if loadMirrors(s)[m.who.key].instances[item.Name] == nil {
			t.Error("a crash would lose the last change before the outage")
		}
	})
}
