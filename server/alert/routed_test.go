package alert_test

import (
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

func TestRoutedNameFollowsItsTarget(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newSimulation(t)
		legacy := catalog.Service{Name: "legacy", Ports: []catalog.ServicePort{{Name: catalog.DefaultPort}}}
		toDB := traffic.Rule{To: []traffic.Destination{{Backend: traffic.Backend{Service: "db"}}}}
		put(s, state.Clusters, state.Singleton{}, state.Cluster{FeatureLevel: catalog.FeatureLevel})
		put(s, state.Services, legacy.Ref(), legacy)
		put(s, state.Routes, legacy.Ref(), traffic.Route{Name: "legacy", Rules: []traffic.Rule{toDB}})

		scanLater := func() []client.Alert {
			for range 30 {
				s.tick()
			}
			return s.monitor().Alerts(t.Context())
		}
		if alerts := scanLater(); len(alerts) > 0 {
			t.Fatalf("a working route raises %+v", alerts)
		}

		crash("db")(s)
		alerts := scanLater()
		i := slices.IndexFunc(alerts, func(a client.Alert) bool { return a.ID == "service_empty/default/legacy" })
		if i < 0 || alerts[i].CausedBy != "service_down/default/db" {
			t.Fatalf("the name is not a symptom of its target: %+v", alerts)
		}
		text := alerts[i].Summary + alerts[i].Cause + alerts[i].Remedy
		if strings.Contains(text, "delete") || strings.Contains(text, "db") {
			t.Errorf("the alert advises a deletion, or names the target to every reader: %s", text)
		}
	})
}
