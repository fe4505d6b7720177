package adopt_test

import (
	"fmt"
	"os"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestLiftingADenyNeedsApprovalOnATerminal(t *testing.T) {
	t.Parallel()
	r := newRig(t)
	r.run(0, "adopt db --to enforced --yes")
	r.run(0, "intention deny web db --replace")

	keyboard := check.Must(os.OpenFile("/dev/ptmx", os.O_RDWR|unix.O_NOCTTY, 0))
	t.Cleanup(func() { _ = keyboard.Close() })
	check.NoError(t, unix.IoctlSetPointerInt(int(keyboard.Fd()), unix.TIOCSPTLCK, 0))

	number := check.Must(unix.IoctlGetInt(int(keyboard.Fd()), unix.TIOCGPTN))
	r.terminal = check.Must(os.OpenFile(fmt.Sprintf("/dev/pts/%d", number), os.O_RDWR|unix.O_NOCTTY, 0))
	t.Cleanup(func() { _ = r.terminal.Close() })

	check.Must(keyboard.WriteString("n\ny\n"))

	r.run(0, "adopt db --back", "~[y/N]") // the deny still applies at routed
	r.run(3, "adopt db --back", "Regains access: web (web.service on a)", "not approved")
	r.wantStage(catalog.StageRouted)

	r.run(0, "adopt db --back", "[y/N]")
	r.wantStage(catalog.StageSeen)
}
