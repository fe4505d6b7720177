package terraform

import (
	"slices"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestPlansKeepEquivalentSpellings(t *testing.T) {
	t.Parallel()

	type tree = map[string]any

	service := func(protocol string) tree {
		return tree{"name": "api", "ports": tree{"web": tree{"protocol": protocol}}}
	}

	for _, row := range []struct {
		kind        client.Kind
		prior, next tree
		same        bool
	}{
		{client.KindService, service("HTTP"), service("http"), true},
		{client.KindService, service("HTTP"), service("TCP"), false},
		{client.KindService, tree{"name": "api", "namespace": "shop"}, tree{"name": "shop/api"}, true},
		{client.KindService, tree{"name": "shop/api"}, tree{"name": "web/api"}, false},
		{client.KindService, tree{"name": "shop/api"}, tree{"name": "api"}, false},
		{client.KindService, tree{"name": "api", "namespace": "shop"}, tree{"name": "web/api"}, false},
		{client.KindExport, tree{"name": "batch/*", "to": []any{"b"}}, tree{"name": "*", "namespace": "batch", "to": []any{"b"}}, true},
	} {
		forms := client.Forms()
		r := newKindResource(forms[slices.IndexFunc(forms, func(f client.Form) bool { return f.Kind == row.kind })])

		if found := r.check(row.next); found.HasError() {
			t.Errorf("%v is invalid: %v", row.next, found)
		}

		of := objectOf(r.attributes).TerraformType(t.Context())
		prior, next := check.Must(valueOf(of, row.prior)), check.Must(valueOf(of, row.next))
		was, is := normalizeBoth(prior, next, r.normalize)

		// A refresh keeps the state's spelling, and a plan of a real change takes the configuration's.
		want := row.next
		if row.same {
			want = row.prior
		}

		if diff := cmp.Diff(any(want), treeOf(pair{prior, next, was, is}.keep(!row.same))); diff != "" {
			t.Errorf("from %v to %v (-want +got):\n%s", row.prior, row.next, diff)
		}
	}
}

func TestOnlyAnotherNameReplacesAResource(t *testing.T) {
	t.Parallel()

	type tree = map[string]any

	forms := client.Forms()
	r := newKindResource(forms[slices.IndexFunc(forms, func(f client.Form) bool { return f.Kind == client.KindService })])
	of := objectOf(r.attributes).TerraformType(t.Context())

	for _, row := range []struct {
		prior, next tree
		replaces    bool
	}{
		{tree{"name": "shop/api"}, tree{"name": "api", "namespace": "shop"}, false},
		{tree{"name": "api"}, tree{"name": "api", "namespace": "default"}, false},
		{tree{"name": "shop/api"}, tree{"name": "api", "namespace": "web"}, true},
		{tree{"name": "api"}, tree{"name": "cart"}, true},
	} {
		prior, next := check.Must(valueOf(of, row.prior)), check.Must(valueOf(of, row.next))
		was, is := normalizeBoth(prior, next, r.normalize)

		if got := r.renamed(prior, pair{prior, next, was, is}.keep(true)); (len(got) > 0) != row.replaces {
			t.Errorf("from %v to %v: replaced because of %v", row.prior, row.next, got)
		}
	}
}
