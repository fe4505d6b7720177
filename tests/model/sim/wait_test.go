package sim_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestWaitNamesHostsThatShutDown(t *testing.T) {
	runSite(t, func(s site) {
		checkWarning := func(service string, want bool) error {
			names := []catalog.Name{check.Must(catalog.ParseName(service))}
			progress := check.Must(s.Servers[0].API.WaitRollout(s.Context(), s.position(), names, rejectionLimit))

			named := strings.Contains(strings.Join(progress.Warnings, "\n"), s.api.Node)
			if !progress.Done || named != want {
				return fmt.Errorf("%s: got %+v, want it done, with a warning: %t", service, progress, want)
			}

			return nil
		}

		s.api.Shutdown()
		time.Sleep(time.Second)
		s.cutOff(s.api.Host)
		s.cutOff(s.web.Host)
		s.api.Start()
		time.Sleep(time.Minute)
		s.soon(s.call)

		check.NoError(s.t, checkWarning("api", true))
		check.NoError(s.t, checkWarning("unrelated", false))

		s.Network.Heal()

		if testing.Short() { // simulate only as much of the limit as the hosts need
			s.require("the warning clears", convergenceLimit, func() error { return checkWarning("api", false) })
			return
		}

		time.Sleep(convergenceLimit)
		check.NoError(s.t, checkWarning("api", false))
	})
}
