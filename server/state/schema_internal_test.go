package state

import (
	"flag"
	"fmt"
	"maps"
	"os"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/tests/testutil/check"
)

const (
	schemaFile   = "testdata/released-schema.txt"
	schemaHeader = "# The tables and fields of the latest release, which has feature level %d"
)

var recordRelease = flag.Bool("record-release", false, "rewrite "+schemaFile+"; use it only on the commit of a release")

// advisoryFields lists the new fields that need no feature level, each with the reason that a released
// server can safely ignore or drop it. A field that affects access or routing never belongs here.
var advisoryFields = map[string]string{
	"cluster.creator_level":          "it only suppresses the warning about downgrades",
	"leaf.reissued":                  "an older server never lets Envoy check a certificate by its identity or serial number",
	"leaf.root":                      "it only marks a certificate in lists; proxies check the root themselves",
	"token.pipeline.actor":           "an older server omits it from the audit log, as its release always has",
	"token.pipeline.commit":          "like token.pipeline.actor",
	"peer-stream.too_old":            "an older server reports the peer as unreachable, with the stream's error",
	"import.instances.ports.outside": "without it, sessions stay open when their instance leaves a subset, as in 0.7.0",
	"peer-stream.claimed":            "only role peers need it, and they have a feature level",
	"revocation.node_deleted":        "an older server enforces the revocation without it; it only orders and filters lists",

	"node-status.problems.advisory":           "it only suppresses an alert, and 0.7.0 recognizes its advisories without it",
	"forgotten-node.status.problems.advisory": "a copy of node-status.problems.advisory",
}

// undoRecords lists the new tables and fields that, with everything in them, only let an operator readmit a host. They need no feature
// level, because a server that ignores or drops them keeps the host out.
var undoRecords = []string{"pruned-node", "node-identity.grant", "forgotten-node.identity.grant"}

// cloneRecords lists the fields that distinguish a clone from the original. Servers write them on their own, so they can't raise the
// level. They hold no operator's decision, and a server that ignores them treats clones as its release always has.
var cloneRecords = []string{"node-identity.clones", "forgotten-node.identity.clones", "node-identity.holder", "forgotten-node.identity.holder"}

// rolloutRecords lists the fields that make rollouts stricter. A server that ignores them runs rollouts as its release always has.
var rolloutRecords = []string{
	"rollout.allow_tcp", "shift.retired", "rollout-progress.retired", "rollout-progress.standbys",
	"rollout-progress.losers_retired", "rollout-progress.must_see_errors",
}

// importRecords lists the fields with which callers follow a peer mesh's rollouts and roles. Without them, callers use the released
// fields, which the peer mesh limits to the instances that are safe for every call.
var importRecords = []string{
	"import.selection", "import.rivals", "import.instances.role", "import.instances.stale", "import.instances.ports.rollout_subsets",
}

// withheldRecords lists the fields that only explain an alert about a peer mesh's limits. Each stream writes them again.
var withheldRecords = []string{"peer-stream.withheld", "peer-stream.listing.withheld"}

// droppedFields lists the released fields that were removed, because the latest release neither sets nor reads them.
var droppedFields = []string{".holder.previous", ".holder.previous_until"}

func isDropped(path string) bool {
	return slices.ContainsFunc(droppedFields, func(suffix string) bool { return strings.HasSuffix(path, suffix) })
}

func needsNoLevel(path string) bool {
	return slices.ContainsFunc(slices.Concat(undoRecords, cloneRecords, rolloutRecords, importRecords, withheldRecords), func(root string) bool { return path == root || strings.HasPrefix(path, root+".") })
}

// TestNewFieldsAreGated checks that the servers can't store anything that the latest release doesn't
// know without raising the feature level. Otherwise, a downgrade would silently ignore it.
func TestNewFieldsAreGated(t *testing.T) {
	t.Parallel()

	var fields []storedField
	for _, table := range tables {
		described, ok := table.(interface{ fields() []storedField })
		if !ok {
			t.Fatalf("%s isn't a Table", table.Kind())
		}
		fields = append(fields, described.fields()...)
	}

	if *recordRelease {
		text := fmt.Sprintf(schemaHeader+"\n%s\n", catalog.FeatureLevel, strings.Join(pathsOf(fields), "\n"))
		check.NoError(t, os.WriteFile(schemaFile, []byte(text), 0o644))
	}

	header, paths, _ := strings.Cut(string(check.Must(os.ReadFile(schemaFile))), "\n")
	released := slices.DeleteFunc(strings.Fields(paths), isDropped)
	rules := schemaRules{released: released, currentLevel: catalog.FeatureLevel, advisory: advisoryFields}
	_, err := fmt.Sscanf(header, schemaHeader, &rules.releasedLevel)
	check.NoError(t, err)

	violations := rules.check(fields)
	for _, path := range slices.Sorted(maps.Keys(violations)) {
		t.Errorf("%s: %s (the latest release has level %d; see CONTRIBUTING.md)", path, violations[path], rules.releasedLevel)
	}
}

func TestSchemaRulesCatchMistakes(t *testing.T) {
	t.Parallel()

	const released = catalog.MinFeatureLevel

	type rule struct {
		Gated   time.Time `json:"gated,omitzero"`
		Ungated bool      `json:"ungated,omitzero"`
	}
	type record struct {
		Name   string             `json:"name"`
		Rules  map[string][]*rule `json:"rules"`
		Always string             `json:"always"`
		Future int                `json:"future,omitzero"`
		Hint   string             `json:"hint,omitempty"`
	}
	records := tableImpl(byName[record]("record"))
	records.level = func(r record) int {
		if r.Future != 0 {
			return released + 2
		}
		for _, rules := range r.Rules {
			if !rules[0].Gated.IsZero() {
				return released + 1
			}
		}
		return released
	}

	type grant struct {
		Hint string `json:"hint,omitempty"`
	}
	noName := func(grant) string { return "" }

	rules := schemaRules{
		released:      []string{"record", "record.name", "record.rules", "record.gone", "grant"},
		releasedLevel: released,
		currentLevel:  released + 1,
		advisory:      map[string]string{"record.hint": "only displayed", "grant.hint": "only displayed"},
	}
	got := rules.check(slices.Concat(
		records.fields(),
		tableImpl(namedKind("grant", released, noName)).fields(),
		tableImpl(namedKind("gated-kind", released+1, noName)).fields(),
		tableImpl(byName[string]("ungated-kind")).fields(),
	))

	want := map[string]violation{
		"record.rules.ungated": notGated,
		"record.always":        alwaysWritten,
		"record.future":        levelTooHigh,
		"record.gone":          fieldRemoved,
		"grant.hint":           notIgnorable,
		"ungated-kind":         notGated,
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("violations (-want +got):\n%s", diff)
	}
}

type violation string

const (
	notGated      violation = "is new, so its table's level function must return a new feature level when it is set"
	alwaysWritten violation = "is new, but is written even when it is unset: add omitzero to its tag"
	levelTooHigh  violation = "needs a level that this build doesn't support: raise catalog.FeatureLevel"
	notIgnorable  violation = "can't be advisory, because its table rejects unknown fields"
	fieldRemoved  violation = "was released, so it can't be removed or renamed"
)

// schemaRules compares stored fields with those of a release.
type schemaRules struct {
	released                    []string
	releasedLevel, currentLevel int
	advisory                    map[string]string
}

// check returns the violations by path.
func (r schemaRules) check(fields []storedField) map[string]violation {
	violations := map[string]violation{}

	current := pathsOf(fields)
	for _, path := range r.released {
		if !slices.Contains(current, path) {
			violations[path] = fieldRemoved
		}
	}

	for _, field := range fields {
		switch {
		case slices.Contains(r.released, field.path):
		case !field.optional && slices.Contains(r.released, field.parent):
			violations[field.path] = alwaysWritten
		case r.advisory[field.path] != "" || r.advisory[field.parent] != "" || needsNoLevel(field.path):
			if field.strict {
				violations[field.path] = notIgnorable
			}
		case field.level() <= r.releasedLevel:
			violations[field.path] = notGated
		case field.level() > r.currentLevel:
			violations[field.path] = levelTooHigh
		}
	}
	return violations
}

// storedField is a table, or a JSON field at any depth of its records.
type storedField struct {
	path, parent string
	optional     bool // omitted when unset
	strict       bool // its table rejects unknown fields
	// level returns the feature level of a record in which only this field is set.
	level func() int
}

func (t *table[K, V]) fields() []storedField {
	probe := `{"unknown_field": true}`
	if reflect.TypeFor[V]().Kind() == reflect.Slice {
		probe = "[" + probe + "]"
	}

	var key K
	_, err := t.read(key, []byte(probe))

	fields := []storedField{{path: string(t.kind), level: t.minLevel}}
	for _, field := range jsonFields(reflect.TypeFor[V](), string(t.kind), nil) {
		level := func() int {
			if t.level == nil {
				return catalog.MinFeatureLevel
			}
			var record V
			setField(reflect.ValueOf(&record).Elem(), field.index)
			return t.level(record)
		}
		fields = append(fields, storedField{field.path, field.parent, field.optional, err != nil, level})
	}
	return fields
}

func pathsOf(fields []storedField) []string {
	var paths []string
	for _, field := range fields {
		paths = append(paths, field.path)
	}
	slices.Sort(paths)
	return slices.Compact(paths)
}
