package server

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/ca"
)

// Check verifies, without making changes, that a server with this configuration could start on this machine. It returns all problems. Call it
// as the user that runs the server.
func Check(ctx context.Context, config Config) error {
	if err := config.Validate(); err != nil {
		return fmt.Errorf("invalid server configuration: %w", err)
	}
	config = config.withDefaults()
	problems := []error{checkPorts(ctx, config), config.CA.CheckFiles(), config.OIDC.CheckFiles(), config.UI.check(), config.Alerts.CheckFiles(), config.ACMEIssuers.CheckFiles()}
	_, err := os.Stat(config.DataDir)
	if fresh := errors.Is(err, fs.ErrNotExist); !fresh { // otherwise it will be created
		problems = append(problems, privateDir(config.DataDir))
	}
	_, _, err = findName(config.Name, config.DataDir)
	return errors.Join(append(problems, err, checkAddress(ctx, config), checkTrustDomain(config), checkLevel(config),
		checkClusterKey(config), checkFirstToken(config), checkSnapshots(config), checkStores(config))...)
}

// checkAddress checks the address that the server would advertise.
func checkAddress(ctx context.Context, config Config) error {
	var listener net.Addr
	if ip := net.ParseIP(config.Bind); ip != nil {
		listener = &net.TCPAddr{IP: ip}
	}
	host, _, err := config.advertised(ctx, listener)
	return cmp.Or(err, config.VirtualAddresses.Spares(host))
}

// checkPorts briefly binds the ports, unless this server is already running.
func checkPorts(ctx context.Context, config Config) error {
	var d net.Dialer
	if conn, err := d.DialContext(ctx, "unix", config.AdminSocket); err == nil {
		return conn.Close()
	}
	var problems []error
	for _, port := range []uint16{config.Port, config.PeerPort} {
		var lc net.ListenConfig
		listener, err := lc.Listen(ctx, "tcp", net.JoinHostPort(config.Bind, fmt.Sprint(port)))
		if err == nil {
			err = listener.Close()
		}
		problems = append(problems, err)
	}
	return errors.Join(problems...)
}

func checkClusterKey(config Config) error {
	if config.ClusterKeyFile == "" {
		_, none := os.Stat(filepath.Join(config.DataDir, "cluster.key"))
		if _, err := os.Stat(storeDir(config)); errors.Is(none, fs.ErrNotExist) && errors.Is(err, fs.ErrNotExist) {
			return nil // created at first startup
		}
	}
	if _, err := ensureClusterKey(config); err != nil {
		return err
	}
	_, err := openKeys(config, "check") // the name is checked elsewhere
	return err
}

// checkFirstToken reads the token that a server needs to bootstrap a cluster.
func checkFirstToken(config Config) error {
	if _, err := os.Stat(storeDir(config)); err == nil || config.BootstrapTokenFile == "" || config.BootstrapExpect == 0 {
		return nil
	}
	_, err := readFirstToken(config.BootstrapTokenFile, time.Now())
	return err
}

// checkSnapshots checks that scheduled snapshots can be written when their directory is outside the state directory. A missing directory is
// created later, if its parent allows it.
func checkSnapshots(config Config) error {
	s := config.Snapshots
	if s.schedule().Interval == 0 || strings.HasPrefix(s.Dir, config.DataDir+"/") {
		return nil
	}
	at := s.Dir
	err := unix.Faccessat(unix.AT_FDCWD, at, unix.W_OK|unix.X_OK, unix.AT_EACCESS)
	for errors.Is(err, fs.ErrNotExist) && at != filepath.Dir(at) {
		at = filepath.Dir(at)
		err = unix.Faccessat(unix.AT_FDCWD, at, unix.W_OK|unix.X_OK, unix.AT_EACCESS)
	}
	if err != nil {
		return fmt.Errorf("snapshots.dir: snapshots would fail because the server's user cannot write to %s: %w; create %s and make that user its owner", at, err, s.Dir)
	}
	return nil
}

// warnOfReaders logs a warning for world-readable secrets. Files on a read-only file system are exempt, because they were mounted for this
// server alone, as Docker does.
func (s *Server) warnOfReaders(ctx context.Context) {
	for _, path := range []string{s.config.ClusterKeyFile, s.config.BootstrapTokenFile} {
		info, err := os.Stat(path)
		if err != nil || info.Mode().Perm()&0o004 == 0 || !ca.SecretMode(info.Mode()) {
			continue
		}
		var system unix.Statfs_t
		if unix.Statfs(path, &system) == nil && system.Flags&unix.ST_RDONLY == 0 {
			s.log.WarnContext(ctx, "a secret file is world-readable: run chmod 0400 on it", slog.String("path", path))
		}
	}
}
