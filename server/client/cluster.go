package client

import (
	"context"
	"net/http"
	"net/url"
	"time"

	"github.com/meshd/meshd/catalog"
)

// Members are the servers of the mesh.
type Members struct {
	Members []Member `json:"members"` // by name
	// Held lists the quarantined nodes, which went silent together with more than half of all nodes. None of them is marked unreachable
	// until they come back or are released.
	Held []string `json:"held,omitempty"`
}

// Member is one server of the mesh.
type Member struct {
	Name string `json:"name"`
	// ID is the server's member ID in the store. A server that loses its state gets a new ID under the same name.
	ID string `json:"id"`
	// Address is the host:port that other servers connect to. It is empty if there can be no other servers.
	Address string `json:"address,omitempty"`
	// Voter reports whether the server counts toward the quorum. A new server has no vote until it has caught up.
	Voter  bool `json:"voter"`
	Leader bool `json:"leader"`
	// Store names the external store that holds the state, in which case no server is a voter. It is empty with Raft.
	Store string `json:"store,omitempty"`

	Version      string    `json:"version"`
	FeatureLevel int       `json:"feature_level"`
	Started      time.Time `json:"started"`
	// Agents is the number of agents whose leases this server holds.
	Agents int `json:"agents"`
	// Position is the position of the server's state, and Applied is the last log entry that it applied.
	Position catalog.Position `json:"position"`
	Applied  uint64           `json:"applied,omitempty"`
	// Contact is how long the server has been without a leader that has a quorum, in whole seconds.
	Contact catalog.Duration `json:"contact,omitzero"`
	// State is the result of comparing the server's state with the leader's at the same log entry.
	State MemberState `json:"state,omitempty"`
	// Strangers lists servers that this one has contacted and that have another cluster's state. They can't become members.
	Strangers []string `json:"strangers,omitempty"`
	// Broken lists problems that don't stop the server from serving, such as a failed snapshot or a full disk.
	Broken []string `json:"broken,omitempty"`
	// BrokenKinds maps the entries of Broken to their machine-readable kinds.
	BrokenKinds map[string]string `json:"broken_kinds,omitempty"`
	// ClockOK reports whether the server's clock is known to be within a minute of the other servers' median.
	ClockOK bool `json:"clock_ok,omitempty"`
	// ClockWarning describes a clock that is further off, but not yet far enough to appear in Broken.
	ClockWarning string `json:"clock_warning,omitempty"`
	// Problem is why the server didn't report its status.
	Problem string `json:"problem,omitempty"`
}

// MemberState reports whether a server's state matches the leader's.
type MemberState string

// The member states. An empty state means that no comparison has been made.
const (
	StateEqual     MemberState = "equal"
	StateDifferent MemberState = "different"
)

// TransferRequest requests a leadership transfer.
type TransferRequest struct {
	To string `json:"to,omitempty"` // server name; empty for the most up-to-date server
}

// Transferred identifies the leader after a transfer.
type Transferred struct {
	Leader string `json:"leader,omitempty"` // empty if not yet known
}

// Members returns the servers and the status that each one reports.
func (c *Client) Members(ctx context.Context) (Members, error) {
	return do[Members](ctx, c, http.MethodGet, "/v1/members", nil)
}

// Transfer transfers leadership to the named server, or to the most up-to-date server if name is empty.
func (c *Client) Transfer(ctx context.Context, name string) (Transferred, error) {
	return do[Transferred](ctx, c, http.MethodPost, "/v1/operator/raft/transfer", TransferRequest{To: name})
}

// RemoveServer permanently removes a server from the cluster and returns the removed member.
func (c *Client) RemoveServer(ctx context.Context, name string) (Member, error) {
	return do[Member](ctx, c, http.MethodDelete, "/v1/operator/raft/servers/"+url.PathEscape(name), nil)
}

// WarningFeatureLevel is the code of the warning that a write raises the cluster's feature level, which limits downgrades.
const WarningFeatureLevel = "feature_level"
