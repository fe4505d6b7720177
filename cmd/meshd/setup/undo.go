//go:build linux

package setup

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/meshd/meshd/agent/localapi"
	"github.com/meshd/meshd/cmd/internal/departure"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server"
	"github.com/meshd/meshd/server/client"
)

// undo builds the plan that reverses a role's journal entries.
type undo struct {
	*Plan

	force bool
	// deletesMesh is set if this is known to be the only server, and the user has agreed to delete the mesh.
	deletesMesh bool
	// gone are the paths that earlier steps remove.
	gone map[string]bool
}

// Undo plans to remove what the role's command created. It keeps anything that was already there, that another role still
// needs, or that has been edited since. Without force, it refuses to delete the only copy of a mesh, or to remove a machine
// without notifying the servers.
func (m Machine) Undo(ctx context.Context, role Role, force bool) (*Plan, error) {
	p, err := m.newPlan(role)
	if err != nil {
		return nil, err
	}
	if !p.journal.has(role) {
		p.notef("meshd %s has not created anything on this machine.", role)
		for _, other := range []Role{FirstServer, JoinedServer, Host} {
			if p.journal.has(other) {
				p.notef("To undo meshd %[1]s, run: sudo meshd %[1]s --undo", other)
			}
		}
	}
	u := &undo{Plan: p, force: force, gone: map[string]bool{}}
	if err := u.removeAllAccepted(ctx); err != nil {
		return nil, err
	}
	for _, k := range undoOrder() {
		for _, e := range slices.Backward(p.journal.Entries) {
			if e.Kind != k || !slices.Contains(e.Roles, role) || !e.Service.IsZero() {
				continue
			}
			var s step
			if len(e.Roles) == 1 {
				if s, err = u.reverse(ctx, e); err != nil {
					return nil, err
				}
			}
			s.removes = &e
			p.steps = append(p.steps, s)
		}
	}
	u.stopDiscovery()
	if role == Host {
		if err := u.noteLeftovers(ctx); err != nil {
			return nil, err
		}
	}
	return p, nil
}

// noteLeftovers reports an agent and Nomad settings that outlast the undo, because something else set them up.
func (u *undo) noteLeftovers(ctx context.Context) error {
	m := u.machine
	unit, err := m.unit(ctx, agentUnit)
	if err != nil {
		return err
	}

	keepsRunning := unit.running && u.journal.find(kindStarted, agentUnit) == nil
	startsAtBoot := unit.enabled && u.journal.find(kindEnabled, agentUnit) == nil
	if keepsRunning || startsAtBoot {
		u.notef("Keeping the agent, because something else set it up. If Ansible did, its role meshd.mesh.uninstall removes it.")
		if keepsRunning {
			u.notef("To take this host out of the mesh by hand, run: sudo meshctl nodes leave")
		}
		u.notef("To stop the agent and the proxy for good, run: sudo systemctl disable --now meshd-agent mesh-proxy")
	}

	h, _, _ := m.readHost(ctx) // an unreadable identity must not block the undo
	if h.identity != nil && u.journal.find(kindNode, agentUnit) == nil {
		u.notef("This host keeps its identity in %s. To revoke it, run this on a server: %s",
			h.config.DataDir, shell.Command("sudo meshctl delete node %s", h.identity.Node))
	}

	for _, file := range []string{nomadFile, nomadDropIn} {
		if m.exists(file) && !u.gone[file] {
			u.notef("Nomad still uses meshd until you delete %s and restart Nomad.", file)
		}
	}

	return nil
}

// reverse returns the step that undoes an entry, or the zero step if there is nothing to do.
func (u *undo) reverse(ctx context.Context, e entry) (step, error) {
	m := u.machine
	switch e.Kind {
	case kindCapture:
		return u.turnCaptureOff(), nil
	case kindSettings:
		return u.removeSettings(e), nil
	case kindNode:
		return u.leaveMesh(ctx)
	case kindMember:
		return u.leaveCluster(ctx)
	case kindStarted:
		state, err := m.unit(ctx, e.Name)
		return when(state.installed, "stop "+e.Name, func(ctx context.Context) error {
			_, err := m.Exec(ctx, "systemctl", "stop", e.Name)
			_, _ = m.Exec(ctx, "systemctl", "reset-failed", e.Name) // fails if systemd has already unloaded the unit
			return err
		}), err
	case kindEnabled:
		state, err := m.unit(ctx, e.Name)
		return when(state.enabled, "disable "+e.Name, m.run("systemctl", "disable", e.Name)), err
	case kindState:
		return u.clear(e)
	case kindFile, kindProgram:
		return u.removeFile(e), nil
	case kindOwner:
		return when(m.exists(e.Name), "restore the owner of "+e.Name, func(context.Context) error { return m.chown(m.path(e.Name), e.Owner) }), nil
	case kindUser:
		_, found, err := m.account(ctx, "passwd", e.Name)
		return when(found && !u.keepsAccount(e), "delete user "+e.Name, func(ctx context.Context) error { return u.deleteUser(ctx, e.Name) }), err
	case kindGroup:
		_, found, err := m.account(ctx, "group", e.Name)
		return when(found && !u.keepsAccount(e), "delete group "+e.Name, func(ctx context.Context) error {
			if _, found, err := m.account(ctx, "group", e.Name); !found { // userdel removes a group with the user's name
				return err
			}
			return m.run("groupdel", e.Name)(ctx)
		}), err
	default:
		return u.removeDir(e)
	}
}

func when(needed bool, text string, do func(context.Context) error) step {
	if !needed {
		return step{}
	}
	return step{text: text, do: do}
}

// keepsAccount reports whether a user or group is still needed after the undo, and if so, adds a note.
func (u *undo) keepsAccount(e entry) bool {
	s, _, err := u.machine.readServer()
	remains := func(name string) bool {
		path := filepath.Join(s.dataDir(), name)
		return u.machine.exists(path) && !u.gone[path]
	}
	switch {
	case u.machine.hasPackage():
		u.notef("Keeping %s %s, because the installed package needs it.", e.Kind, e.Name)
	case e.Name == serverUser && err != nil:
		u.notef("Keeping %s %s, because it may own state in the server's data directory, which is unknown.", e.Kind, e.Name)
	case e.Name == serverUser && (remains("store") || remains("external-store")):
		u.notef("Keeping %s %s, because it owns the state in %s.", e.Kind, e.Name, s.dataDir())
	default:
		return false
	}
	return true
}

// deleteUser deletes a user. If the user still owns the cluster key, the key goes to root, because the user ID will be reused.
func (u *undo) deleteUser(ctx context.Context, name string) error {
	m := u.machine
	if info, err := os.Stat(m.path(keyFile)); err == nil && name == serverUser {
		owner, _, err := m.account(ctx, "passwd", name)
		if err == nil && owner == ownerOf(info) {
			err = os.Chown(m.path(keyFile), os.Geteuid(), os.Getegid())
		}
		if err != nil {
			return err
		}
	}
	return m.run("userdel", name)(ctx)
}

func (u *undo) removeFile(e entry) step {
	m := u.machine
	if !m.exists(e.Name) {
		return step{}
	}
	if sumOf(m.path(e.Name)) != e.Sum {
		u.notef("Keeping %s, because it has changed since it was written.", e.Name)
		return step{}
	}
	if e.Name == needrestartFile && m.hasPackage() {
		u.notef("Keeping %s, because the installed package needs it.", e.Name)
		return step{}
	}
	if e.Name == keyFile && u.keepsKey() {
		return step{}
	}
	if e.Name == nomadDropIn {
		u.notef(restartNomad)
	}
	u.gone[e.Name] = true
	return step{text: "delete " + e.Name, do: func(ctx context.Context) error {
		if err := os.Remove(m.path(e.Name)); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
		if strings.HasPrefix(e.Name, unitDir) {
			return m.run("systemctl", "daemon-reload")(ctx)
		}
		return nil
	}}
}

// keepsKey reports whether state that outlives the undo may be encrypted with the cluster key, and if so, adds a note.
func (u *undo) keepsKey() bool {
	switch s, _, err := u.machine.readServer(); {
	case err != nil:
		u.notef("Keeping %s, because the server's data directory is unknown, and state in it may be encrypted with this key: %v", keyFile, err)
	case s.hasState && !u.gone[filepath.Join(s.dataDir(), "store")]:
		u.notef("Keeping %s, because the state in %s is encrypted with it.", keyFile, s.dataDir())
	default:
		return false
	}
	return true
}

func (u *undo) removeDir(e entry) (step, error) {
	m := u.machine
	if m.hasPackage() && (strings.HasPrefix(e.Name, configDir) || e.Name == stateDir) {
		u.notef("Keeping %s, because the installed package needs it.", e.Name)
		return step{}, nil
	}
	names, err := m.list(e.Name)
	if slices.ContainsFunc(names, func(name string) bool { return !u.gone[filepath.Join(e.Name, name)] }) {
		u.notef("Keeping %s, because it contains other files.", e.Name)
		return step{}, nil
	}
	u.gone[e.Name] = true
	return when(m.exists(e.Name), "delete directory "+e.Name, func(context.Context) error { return os.Remove(m.path(e.Name)) }), err
}

// clear deletes what a daemon has added to its state directory, and the directory itself unless it was already there or contains an archive.
func (u *undo) clear(e entry) (step, error) {
	m := u.machine
	added := func() ([]string, error) {
		names, err := m.list(e.Name)
		return slices.DeleteFunc(names, func(name string) bool { return slices.Contains(e.Keep, name) || isArchive(name) }), err
	}
	archived := e.Name == server.DefaultDataDir && u.archive(e)
	names, err := added()
	for _, name := range names {
		u.gone[filepath.Join(e.Name, name)] = true
	}
	if !e.Existed && !archived {
		u.gone[e.Name] = true
		return when(m.exists(e.Name), "delete "+e.Name+" and the state in it", func(context.Context) error { return os.RemoveAll(m.path(e.Name)) }), err
	}
	return when(len(names) > 0, "delete the state in "+e.Name, func(context.Context) error {
		names, err := added() // the daemon may have written more while it stopped
		for _, name := range names {
			err = errors.Join(err, os.RemoveAll(m.path(filepath.Join(e.Name, name))))
		}
		return err
	}), err
}

// stopFirst makes sure that a unit is stopped before its state is deleted, even if it was running before the setup.
func (u *undo) stopFirst(ctx context.Context, units ...string) error {
	for _, unit := range units {
		state, err := u.machine.unit(ctx, unit)
		if err != nil {
			return err
		}
		if state.running && u.journal.find(kindStarted, unit) == nil {
			u.journal.add(entry{Kind: kindStarted, Name: unit}, u.role)
		}
	}
	return nil
}

// leaveMesh returns the step that deregisters the host's instances.
func (u *undo) leaveMesh(ctx context.Context) (step, error) {
	m := u.machine
	h, _, err := m.readHost(ctx)
	if err := errors.Join(err, u.stopFirst(ctx, drainUnit, proxyUnit, agentUnit)); err != nil || h.identity == nil {
		return step{}, err
	}
	remove := shell.Command("sudo meshctl delete node %s", h.identity.Node)
	if !h.connected() && !u.force {
		return step{}, fmt.Errorf("the agent is not connected to a server, so node %s can't leave the mesh; nothing was changed: "+
			"try again when it is connected, or add --force and run this on a server: %s", h.identity.Node, remove)
	}
	u.notef("The servers keep the node's record. To free its name, run this on a server: %s", remove)
	if h.connected() { // leaving also turns off traffic capture
		get := func(ctx context.Context, path string, into any) error {
			return m.callAgent(ctx, h.config, http.MethodGet, path, into)
		}
		for _, warning := range departure.Warnings(ctx, departure.Leave, get) {
			u.warnings = append(u.warnings, "Warning: "+warning)
		}

		return step{text: "leave the mesh " + h.identity.TrustDomain, do: func(ctx context.Context) error {
			return u.unlessForced(m.callAgent(ctx, h.config, http.MethodPost, "/v1/agent/leave", new(localapi.Left)), remove)
		}}, nil
	}
	if u.journal.find(kindCapture, agentUnit) != nil || !m.exists(filepath.Join(h.config.DataDir, "capture.json")) {
		return step{}, nil
	}
	return u.turnCaptureOff(), nil
}

// leaveCluster returns the step that removes the server from its cluster. It protects the only copy of a mesh.
func (u *undo) leaveCluster(ctx context.Context) (step, error) {
	const remove = "sudo meshctl operator raft remove NAME"
	if err := u.stopFirst(ctx, serverUnit); err != nil {
		return step{}, err
	}
	s, _, err := u.machine.readServer()
	if err != nil {
		return step{}, u.unlessForced(err, remove)
	}
	// The undo clears the default data directory, even if server.hcl has been edited to name another one.
	if !s.hasState && !u.machine.hasServerState(server.DefaultDataDir) {
		return step{}, nil
	}
	api, err := u.machine.admin(s)
	if err != nil {
		return step{}, err
	}
	defer api.CloseIdleConnections()
	status, err := api.Status(ctx)
	err = adminError(err)
	// Non-voters can't carry on by themselves.
	others := slices.ContainsFunc(status.Members, func(s client.Member) bool { return s.Name != status.Server && (s.Voter || s.Store != "") })
	switch {
	case err != nil && !u.force:
		return step{}, fmt.Errorf("cannot tell whether this server has the only copy of the mesh: %w; nothing was changed: start the server, or add --force to delete its state and cluster key anyway", err)
	case err != nil:
		return step{}, u.unlessForced(err, remove)
	case !others && !u.force && u.journal.find(kindState, server.DefaultDataDir) == nil:
		return step{}, fmt.Errorf("this is the only server that can run the mesh %s; nothing was changed: to stop it anyway and keep its state in %s, add --force", status.TrustDomain, s.dataDir())
	case !others && !u.force:
		return step{}, fmt.Errorf("this is the only server that can run the mesh %s, whose CA, intentions and cluster key can't be recreated; nothing was changed: "+
			"to keep a copy, run meshctl snapshot save FILE and copy %s; to delete the mesh, along with its audit log and scheduled snapshots, add --force", status.TrustDomain, keyFile)
	case !others:
		u.deletesMesh = true
		return step{}, nil
	case status.Members[0].Store != "": // an external store forgets a stopped server by itself
		return step{}, nil
	}
	return step{text: "remove server " + status.Server + " from the cluster", do: func(ctx context.Context) error {
		defer api.CloseIdleConnections()
		_, err := api.RemoveServer(ctx, status.Server)
		return u.unlessForced(adminError(err), shell.Command("sudo meshctl operator raft remove %s", status.Server))
	}}, nil
}

// unlessForced returns the error from notifying the servers. With force, it adds a note with the cleanup command instead.
func (u *undo) unlessForced(err error, cleanup string) error {
	if err == nil || !u.force {
		return err
	}
	u.notef("The servers were not notified: %v. Run this on a remaining server: %s", err, cleanup)
	return nil
}
