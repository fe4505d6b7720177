package server

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/meshd/meshd/internal/causes"
	"github.com/meshd/meshd/internal/rejection"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/oidc"
)

// credentialInterval is how often a server verifies its credentials for Nomad and Kubernetes.
const credentialInterval = 15 * time.Second

// loginCredentials monitors the credentials with which a server verifies joins and logins. Otherwise, only the hosts
// and users that are turned away would learn of a rejection.
type loginCredentials struct {
	oidc      *oidc.Provider                // nil without an oidc block
	platforms map[string]*rejection.Monitor // by kind and name
}

func newLoginCredentials(config Config) *loginCredentials {
	c := &loginCredentials{oidc: oidc.New(config.OIDC), platforms: map[string]*rejection.Monitor{}}
	for _, region := range config.Nomad {
		c.platforms["nomad/"+region.Name] = rejection.NewMonitor(region.CheckCredentials)
	}

	for _, cluster := range config.Kubernetes {
		c.platforms["kubernetes/"+cluster.Name] = rejection.NewMonitor(cluster.CheckCredentials)
	}

	return c
}

func (c *loginCredentials) run(ctx context.Context) error {
	var group sync.WaitGroup
	for _, monitor := range c.platforms {
		group.Go(func() { monitor.Run(ctx) })
		group.Go(func() {
			for retry.Sleep(ctx, credentialInterval) {
				monitor.Check()
			}
		})
	}

	<-ctx.Done()
	group.Wait()

	return nil
}

func (c *loginCredentials) alerts(server string) []client.Alert {
	found := map[string]*rejection.Error{}
	if c.oidc != nil {
		maps.Copy(found, c.oidc.Rejections())
	}

	for name, monitor := range c.platforms {
		if rejected := monitor.Rejected(); rejected != nil {
			found[name] = rejected
		}
	}

	all := make([]client.Alert, 0, len(found))
	for _, name := range slices.Sorted(maps.Keys(found)) {
		rejected := found[name]
		all = append(all, client.Alert{
			ID: causes.CredentialRejected + "/" + server + "/" + name, Code: causes.CredentialRejected,
			Severity: client.FactFail, Server: server,
			Summary: "server " + server + ": " + rejected.Summary, Cause: rejected.Reason, Remedy: rejected.Remedy,
		})
	}

	return all
}
