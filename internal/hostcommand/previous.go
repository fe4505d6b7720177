package hostcommand

import "github.com/meshd/meshd/catalog"

// previousForm is a command as 0.7.0 sends and expects it: a traffic query of a type that flow.Query.Validate rejects. The next
// release can delete this file.
type previousForm struct {
	Want   string          `json:"want,omitempty"`
	Detail *previousDetail `json:"detail,omitempty"`
}

const previousWant = "old-proxies"

type previousDetail struct {
	Nodes       []string         `json:"nodes,omitempty"`
	CloseWithin catalog.Duration `json:"close_within,omitzero"`
}

func toPreviousForm(command Command) previousForm {
	switch command.Action {
	case ListOldProxies:
		return previousForm{Want: previousWant, Detail: &previousDetail{Nodes: command.Nodes}}
	case CloseOldProxies:
		return previousForm{Want: previousWant, Detail: &previousDetail{Nodes: command.Nodes, CloseWithin: command.Within}}
	default:
		return previousForm{}
	}
}

func (p previousForm) command() (Command, bool) {
	switch {
	case p.Want != previousWant || p.Detail == nil:
		return Command{}, false
	case p.Detail.CloseWithin > 0:
		return Command{Action: CloseOldProxies, Within: p.Detail.CloseWithin, Nodes: p.Detail.Nodes}, true
	default:
		return Command{Action: ListOldProxies, Nodes: p.Detail.Nodes}, true
	}
}
