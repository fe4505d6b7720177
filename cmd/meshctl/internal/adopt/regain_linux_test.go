package adopt_test

import (
	"fmt"
	"os"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/tests/testutil/check"
)

// Scripts that run through ssh -t or Ansible have a terminal too, and going back has never needed --yes.
func TestGoingBackDoesNotPromptOnATerminal(t *testing.T) {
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

	check.Must(keyboard.WriteString("n\n")) // a prompt then fails instead of hanging

	r.run(0, "adopt db --back --to seen", "Regains access: web (web.service on a)", "~[y/N]")
	r.wantStage(catalog.StageSeen)
}
