package certfile

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/pem"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"os/user"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/system"
)

const (
	reloadTimeout = time.Minute
	maxOutput     = 1 << 10
)

// Files describes one instance's certificate files and their contents.
type Files struct {
	catalog.CertificateFiles
	Service catalog.Name
	// Leaf is nil while the service has none.
	Leaf *ca.Leaf
	// Roots are the mesh's own roots. Software that reads a CA file trusts every root in it for every
	// name, so roots of other trust domains must not be included.
	Roots ca.Chain
}

// waiting reports whether there is nothing to load yet.
func (f Files) waiting() bool { return f.Cert != "" && f.Leaf == nil }

// digest returns a hash that changes whenever a reload is needed.
func (f Files) digest() string {
	all := fmt.Appendf(nil, "%q", f.CertificateFiles)
	if f.CA != "" {
		all = append(all, f.Roots.PEM()...)
	}
	if f.Cert != "" && f.Leaf != nil {
		all = append(all, f.Leaf.Chain().PEM()...)
	}
	return fmt.Sprintf("%x", sha256.Sum256(all))
}

// write writes the roots first, so that any reader of the new leaf also has its root.
func (f Files) write() (changed bool, err error) {
	if f.CA != "" {
		changed, err = install(filepath.Dir(f.CA), public(f.CA, f.Roots))
	}
	if err == nil && f.Cert != "" && f.Leaf != nil {
		var renewed bool
		renewed, err = f.writeLeaf()
		changed = changed || renewed
	}
	switch {
	case errors.Is(err, syscall.EROFS):
		err = fmt.Errorf("%w; to write outside /etc/meshd and /run, create the directory, add it to ReadWritePaths in meshd-agent.service, and restart the agent", err)
	case errors.Is(err, syscall.EPERM):
		err = fmt.Errorf("%w; the owner setting requires the agent to have CAP_CHOWN", err)
	}
	return changed, err
}

func public(path string, certificates ca.Chain) file {
	return file{name: filepath.Base(path), content: certificates.PEM(), mode: 0o644, uid: os.Geteuid(), gid: os.Getegid()}
}

func (f Files) writeLeaf() (changed bool, err error) {
	der, err := f.Leaf.KeyDER()
	if err != nil {
		return false, err
	}
	cert := public(f.Cert, f.Leaf.Chain())
	key := cert
	key.name, key.mode, key.content = filepath.Base(f.Key), 0o600, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der.Reveal()})
	if err := key.giveTo(f.Owner); err != nil {
		return false, err
	}
	if f.Key == f.Cert {
		key.content = append(key.content, cert.content...)
		return install(filepath.Dir(f.Cert), key)
	}
	return install(filepath.Dir(f.Cert), cert, key)
}

// giveTo sets who may read the file: "USER" or "USER:GROUP".
func (f *file) giveTo(owner string) (err error) {
	if owner == "" {
		return nil
	}
	name, group, shared := strings.Cut(owner, ":")
	if found, err := user.Lookup(name); err == nil {
		name = found.Uid
	}
	if f.uid, err = number("user", name); err != nil || !shared {
		return err
	}
	if found, err := user.LookupGroup(group); err == nil {
		group = found.Gid
	}
	f.mode = 0o640
	f.gid, err = number("group", group)
	return err
}

func number(kind, text string) (int, error) {
	id, err := strconv.ParseInt(text, 10, 32)
	if err != nil || id < 0 {
		return 0, fmt.Errorf("owner: %s %s does not exist on this host: create it, or specify a numeric ID", kind, text)
	}
	return int(id), nil
}

// reload runs the reload command, if any. The command doesn't inherit the agent's environment, which
// contains tokens and the service manager's socket.
func (f Files) reload(ctx context.Context) (output string, err error) {
	if f.Reload == "" {
		return "", nil
	}
	ctx, cancel := context.WithTimeout(ctx, reloadTimeout)
	defer cancel()
	said := system.NewHead(maxOutput)
	cmd := exec.CommandContext(ctx, "/bin/sh", "-c", f.Reload) //nolint:gosec // from a file that only root can write
	cmd.Env = []string{"PATH=" + cmp.Or(os.Getenv("PATH"), "/usr/sbin:/usr/bin:/sbin:/bin")}
	cmd.Dir, cmd.Stdout, cmd.Stderr = "/", said, said
	cmd.SysProcAttr, cmd.WaitDelay = system.OwnGroup(false), time.Second
	cmd.Cancel = func() error { return system.KillGroup(cmd.Process) }
	if err = cmd.Run(); errors.Is(err, exec.ErrWaitDelay) {
		err = nil // the command started a daemon, which keeps its output open
	} else if err != nil && ctx.Err() != nil {
		err = fmt.Errorf("timed out after %s", reloadTimeout)
	}
	return strings.TrimSpace(said.String()), err
}
