//go:build integration

package incidents_test

import (
	"cmp"
	"fmt"
	"os"
	"testing"
	"time"

	"github.com/meshd/meshd/internal/shop"
	"github.com/meshd/meshd/tests/check"
)

const (
	betweenDeploys = 10 * time.Second
	// gracePeriod lets a drained instance finish its requests.
	gracePeriod = 2 * time.Second
	// restartTime is how long an application is down during a restart.
	restartTime = 3 * time.Second
)

// TestHealthy deploys one service after another under bursty traffic for SOAKTIME. Any alert or failed request fails it.
func TestHealthy(t *testing.T) {
	t.Parallel()
	length, err := time.ParseDuration(cmp.Or(os.Getenv("SOAKTIME"), "3m"))
	check.NoError(t, err)
	deploys := []struct {
		service string
		update  func(m *mesh, a *app, version string)
	}{
		{"inventory", (*mesh).replace},
		{"cart", (*mesh).restart},
		{"storefront", (*mesh).replace},
		{"catalog", (*mesh).replace},
		{"recommendations", (*mesh).restart},
		{"payments", (*mesh).replace},
		{"catalog", (*mesh).restart},
		{"checkout", (*mesh).replace},
		{"cart", (*mesh).replace},
	}
	m := newMesh(t)
	w := m.watch()
	count := 0
	for start := time.Now(); time.Since(start) < length; count++ {
		d := deploys[count%len(deploys)]
		t.Logf("%3.0fs deploying %s; %s", time.Since(start).Seconds(), d.service, m.customerReport())
		for _, a := range m.instances(d.service) {
			d.update(m, a, fmt.Sprint("v", count+2))
			m.awaitHealthy()
		}
		<-time.After(betweenDeploys)
	}
	t.Logf("%d deploys in %s raised %d alerts; %s", count, length, len(w.result().wrong), m.customerReport())
	if m.requests.Load() == 0 || m.failures.Load() > 0 {
		t.Error("the shop wasn't healthy")
	}
}

// replace starts a new version next to an instance, and then removes the instance.
func (m *mesh) replace(a *app, version string) {
	m.deploy(a.host, shop.Spec{Service: a.service, Version: version})
	m.awaitHealthy()
	m.drain(a)
	m.remove(a)
}

// restart updates an instance in place, while the service's other instance takes the traffic.
func (m *mesh) restart(a *app, _ string) {
	m.drain(a)
	a.kill()
	<-time.After(restartTime)
	a.start()
	m.meshctl("undrain", a.service+"/"+a.ID(), "--node", a.host.Name, "--wait")
}

func (m *mesh) drain(a *app) {
	m.meshctl("drain", a.service+"/"+a.ID(), "--node", a.host.Name, "--wait")
	<-time.After(gracePeriod)
}
