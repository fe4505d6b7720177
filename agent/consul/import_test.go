package consul_test

import (
	"fmt"
	"strings"
	"sync"
	"testing"

	"github.com/meshd/meshd/agent/consul"
	platform "github.com/meshd/meshd/internal/platform/consul"
	ct "github.com/meshd/meshd/tests/interop/consultest"
)

// An Importer alone connects to no instance. tests/interop/consultest has the bridge at work.
func TestWhatIsNotImported(t *testing.T) {
	t.Parallel()
	c := ct.StandIn(t)
	for name, address := range map[string]string{"pay-api": "192.0.2.1", "pay_api": "192.0.2.2", "local": "127.0.0.1", "named": "LocalHost.", "odd": "a b"} {
		s := ct.Service(t, name, name)
		s.Address = address
		ct.Check(t, c.Agent().ServiceRegister(s))
	}
	token := ct.File(t, "token", ct.RootToken)
	i := consul.NewImporter(consul.Config{Connection: platform.Connection{Address: c.Address, TokenFile: token}}, func() string { return "192.0.2.9:7443" })
	var running sync.WaitGroup
	running.Go(func() { _ = i.Run(t.Context()) })
	t.Cleanup(running.Wait)
	ct.Eventually(t, "[192.0.2.1] 4 2", func() string {
		var imported []string
		state := i.State()
		for _, s := range state.Services {
			imported = append(imported, s.Definition.External)
		}
		return fmt.Sprint(imported, len(state.Problems), strings.Count(fmt.Sprint(state.Problems), "its loopback address"))
	})
}
