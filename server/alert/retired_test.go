package alert_test

import (
	"testing"
	"testing/synctest"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/gateway"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestLastInstanceIsRemoved(t *testing.T) {
	for name, row := range map[string]struct {
		service  string
		implicit bool
		ingress  bool
		want     string
	}{
		"no callers":   {service: "old", implicit: true},
		"declared":     {service: "old", want: "service_empty/default/old"},
		"a gateway":    {service: "old", implicit: true, ingress: true, want: "service_empty/default/old"},
		"still called": {service: "db", implicit: true, want: "service_empty/default/db"},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := newSimulation(t)
				for range 30 {
					s.tick()
				}

				d := catalog.Definition{Name: row.service, ID: row.service, Namespace: catalog.DefaultNamespace, Port: 80}
				put(s, state.Services, d.Ref(), d.Service())
				if row.implicit {
					put(s, state.ImplicitServices, d.Ref(), state.ImplicitService{Spec: d.Service()})
				}
				if row.ingress {
					put(s, state.Clusters, state.Singleton{}, state.Cluster{FeatureLevel: catalog.FeatureLevel})
					listeners := []gateway.Listener{{Name: "http", Port: 80, Protocol: gateway.HTTP}}
					put(s, state.Gateways, d.Ref(), gateway.Gateway{Name: d.Name, Namespace: d.Namespace, Listeners: listeners})
				}
				check.Must(s.state.Update(t.Context(), func(tx *state.Tx) error {
					state.Instances.Delete(tx, catalog.InstanceKey{Service: d.Ref(), Node: "vm-" + d.Name, ID: d.ID})
					return nil
				}))
				s.faults[row.service] = fault{reason: "no-healthy-instance"}
				for range 5 {
					s.tick()
				}

				var top string
				if alerts := s.monitor().Alerts(t.Context()); len(alerts) > 0 {
					top = alerts[0].ID
				}
				if top != row.want {
					t.Errorf("the top alert is %q, want %q", top, row.want)
				}
			})
		})
	}
}

func TestLastInstanceIsUnavailable(t *testing.T) {
	job := catalog.Tenancy{NomadNamespace: "default", Namespace: catalog.DefaultNamespace}
	passing := catalog.InstanceStatus{Health: catalog.HealthPassing}
	draining := catalog.InstanceStatus{Health: catalog.HealthPassing, Drain: true}

	for name, row := range map[string]struct {
		tenancy    catalog.Tenancy
		status     catalog.InstanceStatus
		byOperator bool
		alerts     int
	}{
		"a job stops":              {tenancy: job, status: draining},
		"a job crashes":            {tenancy: job, status: catalog.InstanceStatus{Health: catalog.HealthCritical}, alerts: 1},
		"an operator drains a job": {tenancy: job, status: passing, byOperator: true, alerts: 1},
		"a VM is in maintenance":   {status: draining, alerts: 1},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := newSimulation(t)
				d := catalog.Definition{Name: "old", ID: "old", Namespace: catalog.DefaultNamespace, Port: 80}
				instance := d.Instance("vm-db", "192.0.2.1:7443")
				instance.Tenancy = row.tenancy

				put(s, state.Clusters, state.Singleton{}, state.Cluster{FeatureLevel: catalog.FeatureLevel})
				put(s, state.Services, d.Ref(), d.Service())
				put(s, state.ImplicitServices, d.Ref(), state.ImplicitService{Spec: d.Service()})
				put(s, state.Instances, instance.Key(), instance)
				put(s, state.InstanceStatuses, instance.Key(), row.status)
				if row.byOperator {
					put(s, state.InstanceDrains, instance.Key(), state.Drain{By: "admin"})
				}
				s.tick()

				if alerts := s.monitor().Alerts(t.Context()); len(alerts) != row.alerts {
					t.Errorf("got %+v, want %d alerts", alerts, row.alerts)
				}
			})
		})
	}
}
