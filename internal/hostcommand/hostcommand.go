// Package hostcommand defines the commands that servers send to agents. They share the streams of traffic queries, but have a message
// of their own, which no flow.Query can encode.
package hostcommand

import (
	"encoding/json"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/fair"
)

// An Action is what a Command asks an agent to do.
type Action string

// The actions. The response to both is the host's list of catalog.OldProxy.
const (
	ListOldProxies  Action = "list-old-proxies"
	CloseOldProxies Action = "close-old-proxies"
)

// A Command asks agents to perform an action.
type Command struct {
	Action Action `json:"action"`
	// Within is how long the processes of CloseOldProxies have to close their sessions.
	Within catalog.Duration `json:"within,omitzero"`
	// Nodes are the hosts to which another server relays the command. It is empty in a message to an agent.
	Nodes []string `json:"nodes,omitempty"`
}

// message is the wire form of a Command.
type message struct {
	Command *Command `json:"command"`
	// Owner is as in flow.Query, because commands and queries share their slots.
	Owner fair.Owner `json:"owner,omitzero"`
	previousForm
}

// Encode returns the message for a command.
func Encode(command Command, owner fair.Owner) []byte {
	data, _ := json.Marshal(message{Command: &command, Owner: owner, previousForm: toPreviousForm(command)}) // these types always encode

	return data
}

// Decode returns the command in a message. It reports false for any other message, such as a traffic query.
func Decode(data []byte) (Command, bool) {
	var m message
	if json.Unmarshal(data, &m) != nil {
		return Command{}, false
	}

	if m.Command == nil {
		return m.command()
	}

	return *m.Command, true
}
