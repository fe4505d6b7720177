package consulapi

import (
	"fmt"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/catalogpb"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestWhichChecksCount(t *testing.T) {
	t.Parallel()

	type states = []catalog.CheckState

	closed := catalog.CheckState{Name: listenCheck, Health: catalog.HealthCritical}
	plain := consul.Listed{ID: "web"}
	sameName := consul.Listed{ID: "web", Checks: map[string]consul.ListedCheck{listenCheck: {ID: listenCheck}}}
	gateway := consul.Listed{ID: "_nomad-task-0e3f5b1c-7a52-4c1d-9a0e-5d6c7b8a9f01-group-g-edge-http", Port: 80}

	for name, row := range map[string]struct {
		listed consul.Listed
		checks states
		down   string
		want   string // directly, and through the proxy
	}{
		"closed port":               {plain, states{closed}, "", "passing passing"},
		"closed port of a file":     {consul.Listed{}, states{closed}, "", "critical critical"},
		"own check fails":           {sameName, states{closed}, "", "critical critical"},
		"own check passes":          {sameName, states{{Name: listenCheck, Health: catalog.HealthPassing}, closed}, "", "passing passing"},
		"job check named reachable": {plain, states{{Name: reachCheck, Health: catalog.HealthCritical}}, "", "critical critical"},
		"no certificate yet":        {plain, states{{Name: proxyCheck, Health: catalog.HealthUnknown}}, "", "passing critical"},
		"no proxy":                  {plain, nil, "down", "passing critical"},
		"no proxy for a file":       {consul.Listed{}, nil, "down", "critical critical"},
		"no proxy for a gateway":    {gateway, nil, "down", "critical critical"},
	} {
		i := &instance{listed: row.listed}
		i.status.Checks = row.checks
		i.status.Health = catalog.WorstHealth(row.checks)
		i.status.Down = row.down

		got := i.checks().AggregatedStatus() + " " + i.checksFor(true).AggregatedStatus()
		if got != row.want {
			t.Errorf("%s: got %s, want %s", name, got, row.want)
		}
	}
}

func TestUnpublishedPortsResolveOnlyForRegistrations(t *testing.T) {
	t.Parallel()

	name := catalog.Name{Namespace: "default", Name: "db"}
	m := newMirror(new(clock))

	for id, address := range map[string]string{"registered": "10.0.0.1:7443", "": "10.0.0.2:7443"} {
		i := localInstance(catalog.Instance{
			Service: name.Name, ID: id, MeshAddress: address,
			Ports:   []catalog.InstancePort{{Name: "sql", Port: 5432, Default: true}},
			Listing: catalog.Listing{Ports: map[string]string{"sql": ""}},
		})
		i.listed.ID = id
		i.status.Health = catalog.HealthPassing
		m.putInstance(id, i, m.index)
	}

	got, err := m.targets(name, "", false)
	if err != nil || len(got) != 1 || got[0].Location != (catalog.Location{Host: "10.0.0.1"}) {
		t.Errorf("got %+v and %v, want only 10.0.0.1 with port 0", got, err)
	}
}

func TestNamedPorts(t *testing.T) {
	t.Parallel()

	_, m := newLoadedMirror()
	name := catalog.Name{Namespace: "default", Name: "api"}

	for id, ports := range [][]catalog.InstancePort{{{Name: "http", Port: 80}, {Name: "admin", Port: 90}}, {{Name: "http", Port: 81}}} {
		spec := catalog.Instance{Service: name.Name, Node: "b", ID: fmt.Sprint(id), MeshAddress: "192.0.2.2:7443", Ports: ports}
		m.commit([]client.Item{itemOf(spec, withHealth(catalog.HealthPassing))}, &catalogpb.Commit{})
	}

	for port, want := range map[string]string{"": "[80 81]", "http": "[80 81]", "admin": "[90]", "other": "[]"} {
		var got []uint16
		for _, target := range check.Must(m.targets(name, port, false)) {
			got = append(got, target.Port)
		}

		if fmt.Sprint(got) != want {
			t.Errorf("port %q: got %v, want %s", port, got, want)
		}
	}

	c := testCall(t.Context(), m.who, "")
	if rows := catalogRows(c, direct)(m.list(c, serviceTopic(name), "a")); len(rows[0].ServicePorts) != 2 {
		t.Errorf("the catalog lists the ports %v", rows[0].ServicePorts)
	}
}
