package source

import (
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
)

func snapshotOf(definitions []catalog.Definition) *Snapshot {
	var services []Service
	for _, d := range definitions {
		services = append(services, Service{Definition: d})
	}

	return new(Snapshot).With(services)
}

func TestDeparted(t *testing.T) {
	now, s := time.Now(), &Snapshot{}
	step := func(after time.Duration, definitions []catalog.Definition, want ...string) {
		t.Helper()
		now = now.Add(after)
		next := snapshotOf(definitions)
		next.Departed = departed(s, next, now)
		s = next
		var got []string
		for _, name := range s.DepartedServices() {
			got = append(got, name.Name)
		}
		if !slices.Equal(got, want) {
			t.Fatalf("got %v, want %v", got, want)
		}
	}
	one, two := catalog.Definition{Name: "api", ID: "one", Port: 1}, catalog.Definition{Name: "api", ID: "two", Port: 2}
	step(0, []catalog.Definition{one, two, {Name: "caller"}})
	step(0, []catalog.Definition{one})
	step(0, []catalog.Definition{{Name: "api", ID: "one"}}, "api") // without its port
	step(0, []catalog.Definition{one, two})
	step(0, nil, "api")
	step(proxy.LingerTime-time.Second, nil, "api")
	step(time.Second, nil)

	var jobs []catalog.Definition
	for i := range maxDeparted + 1 {
		jobs = append(jobs, catalog.Definition{Name: "job-" + strconv.Itoa(i), Port: 1})
	}
	if all := departed(snapshotOf(jobs), &Snapshot{}, now); len(all) != maxDeparted || all[0].Service.Name != "job-1" {
		t.Errorf("got %d departed services, starting with %s", len(all), all[0].Service)
	}
}
