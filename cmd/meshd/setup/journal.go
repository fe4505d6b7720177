//go:build linux

package setup

import (
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"slices"

	"github.com/meshd/meshd/catalog"
)

// journalFile is outside /var/lib/meshd, so that it can record the creation of that directory.
const journalFile = "/var/lib/meshd-setup.json"

// Role is the command that made a change.
type Role string

// The roles. A machine can be a host in addition to one kind of server.
const (
	FirstServer  Role = "init"
	JoinedServer Role = "join server"
	Host         Role = "join"
)

// kind is the type of a journal entry.
type kind string

const (
	kindNode    kind = "node"    // the host's membership in the mesh
	kindMember  kind = "member"  // the server's membership in its cluster
	kindStarted kind = "started" // a unit
	kindEnabled kind = "enabled" // a unit
	kindState   kind = "state"   // a directory that a daemon fills
	kindFile    kind = "file"
	kindOwner   kind = "owner" // an existing file that changed owner
	kindUser    kind = "user"
	kindGroup   kind = "group"
	kindProgram kind = "program"
	kindDir     kind = "directory"

	kindCapture  kind = "capture"  // traffic capture was turned on
	kindSettings kind = "settings" // lines in the user's agent.hcl, which are the entry's name
)

// undoOrder lists the kinds in the order in which they are undone.
func undoOrder() []kind {
	return []kind{
		kindCapture, kindNode, kindMember, // while the daemons still run
		kindStarted, kindEnabled, // while the unit files exist
		kindState,                         // before the cluster key, without which it would be useless
		kindSettings, kindFile, kindOwner, // before their owners
		kindUser, kindGroup, // a user's primary group can't be deleted
		kindProgram, // late, so that an interrupted undo can be repeated
		kindDir,     // once they are empty
	}
}

// entry is one thing that a command created or was about to create.
type entry struct {
	Kind kind   `json:"kind"`
	Name string `json:"name"`
	// Roles are the commands that need it. It is removed when the last one is undone.
	Roles []Role `json:"roles"`
	// Sum is the SHA-256 of a file. For a node, it is the hash of the roots in the join token.
	Sum string `json:"sum,omitempty"`
	// Owner is a file's previous "UID:GID".
	Owner string `json:"owner,omitempty"`
	// Existed is set if a state directory was already there, and Keep lists what it contained.
	Existed bool     `json:"existed,omitempty"`
	Keep    []string `json:"keep,omitempty"`
	// Service is the accepted service that a file or directory belongs to, if any.
	Service catalog.Name `json:"service,omitzero"`
}

// journal lists what the setup commands have created on a machine. It contains no secrets.
type journal struct {
	Entries []entry `json:"entries"`
}

func (m Machine) readJournal() (*journal, error) {
	var j journal
	data, err := os.ReadFile(m.path(journalFile))
	if errors.Is(err, fs.ErrNotExist) {
		return &j, nil
	}
	if err == nil {
		err = json.Unmarshal(data, &j)
	}
	if err != nil {
		return nil, fmt.Errorf("read %s: %w; if you delete this file, --undo no longer knows what earlier commands created", journalFile, err)
	}
	return &j, nil
}

// writeJournal saves the journal, or deletes it once it is empty.
func (m Machine) writeJournal(j *journal) error {
	if len(j.Entries) == 0 {
		return os.RemoveAll(m.path(journalFile))
	}
	data, err := json.MarshalIndent(j, "", "  ")
	if err != nil {
		return err
	}
	return m.write(journalFile, append(data, '\n'), 0o600, "")
}

// find returns an entry, or nil.
func (j *journal) find(k kind, name string) *entry {
	i := slices.IndexFunc(j.Entries, func(e entry) bool { return e.Kind == k && e.Name == name })
	if i < 0 {
		return nil
	}
	return &j.Entries[i]
}

func (j *journal) has(role Role) bool {
	return slices.ContainsFunc(j.Entries, func(e entry) bool { return slices.Contains(e.Roles, role) })
}

// add records that the role needs e, replacing any earlier entry for the same thing.
func (j *journal) add(e entry, role Role) {
	old := j.find(e.Kind, e.Name)
	if old == nil {
		j.Entries = append(j.Entries, entry{})
		old = &j.Entries[len(j.Entries)-1]
	}
	if e.Roles = old.Roles; !slices.Contains(e.Roles, role) {
		e.Roles = append(e.Roles, role)
	}
	*old = e
}

// release records that the role no longer needs e.
func (j *journal) release(e entry, role Role) {
	if old := j.find(e.Kind, e.Name); old != nil {
		old.Roles = slices.DeleteFunc(slices.Clone(old.Roles), func(r Role) bool { return r == role })
	}
	j.Entries = slices.DeleteFunc(j.Entries, func(e entry) bool { return len(e.Roles) == 0 })
}

func sum(data []byte) string {
	hash := sha256.Sum256(data)
	return hex.EncodeToString(hash[:])
}

// sumOf returns the SHA-256 of a file, or "" if the file can't be read.
func sumOf(path string) string {
	file, err := os.Open(path) //nolint:gosec // one of meshd's own files
	if err != nil {
		return ""
	}
	defer file.Close() //nolint:errcheck // opened read-only

	hash := sha256.New()
	if _, err := io.Copy(hash, file); err != nil {
		return ""
	}
	return hex.EncodeToString(hash.Sum(nil))
}
