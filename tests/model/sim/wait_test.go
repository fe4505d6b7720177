package sim_test

import (
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestWaitNamesHostsThatShutDown(t *testing.T) {
	runSite(t, func(s site) {
		requireWarning := func(service string, want bool) {
			names := []catalog.Name{check.Must(catalog.ParseName(service))}
			progress := check.Must(s.Servers[0].API.WaitRollout(s.Context(), s.position(), names, rejectionLimit))

			named := strings.Contains(strings.Join(progress.Warnings, "\n"), s.api.Node)
			if !progress.Done || named != want {
				s.t.Errorf("%s: got %+v, want it done, with a warning: %t", service, progress, want)
			}
		}

		s.api.Shutdown()
		time.Sleep(time.Second)
		s.cutOff(s.api.Host)
		s.cutOff(s.web.Host)
		s.api.Start()
		time.Sleep(time.Minute)
		s.soon(s.call)

		requireWarning("api", true)
		requireWarning("unrelated", false)

		s.Network.Heal()
		time.Sleep(convergenceLimit)
		requireWarning("api", false)
	})
}
