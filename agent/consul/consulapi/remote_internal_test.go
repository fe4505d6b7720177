package consulapi

import (
	"errors"
	"net/http"
	"net/http/httptest"
	"slices"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
)

func TestWithheldServiceIsNotAbsent(t *testing.T) {
	t.Parallel()

	big, api := catalog.Name{Namespace: "default", Name: "big"}, catalog.Name{Namespace: "default", Name: "api"}
	m := newRemoteMirror(nil, &clock{}, "dc2").mirror

	var names []string

	lookUp := func(service string) (reading, error) {
		c := &call{Request: httptest.NewRequestWithContext(t.Context(), http.MethodGet, "/", nil), datacenter: "dc2"}
		c.SetPathValue("name", service)

		return new(Server).look(c, m, c.topic(), reading{}, 0, func(l listing) any {
			names = l.withheld
			return nil
		})
	}

	var index uint64

	for _, withheld := range [][]catalog.Name{{big}, nil} {
		m.applyListing(peers.ListingUpdate{Withheld: withheld})

		for _, service := range []catalog.Name{big, api} {
			_, httpErr := lookUp(service.Name)
			_, dnsErr := RemoteDirectory{m}.Targets(service, "", false)

			want := slices.Contains(withheld, service)
			if errors.Is(httpErr, errWithheld) != want || errors.Is(dnsErr, errWithheld) != want {
				t.Errorf("%s with %v withheld: got %v over HTTP, and %v for DNS", service, withheld, httpErr, dnsErr)
			}
		}

		all, err := lookUp("")
		if err != nil || all.index <= index || len(names) != len(withheld) {
			t.Errorf("with %v withheld: the catalog names %v at index %d after %d: %v", withheld, names, all.index, index, err)
		}

		index = all.index
	}
}
