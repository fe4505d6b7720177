package tally

import (
	"cmp"
	"slices"

	"github.com/meshd/meshd/proxy/flow"
)

// WantsWaiting reports whether the response includes the requests that are waiting now. They have no status yet.
func (q Question) WantsWaiting() bool {
	views := []flow.View{flow.ByEdge, flow.ByService, flow.ByInstance, flow.ByCall, flow.ByEndpoint}

	return q.Waiting && q.Until.After(q.Now) && q.Status == "" && !q.Observed && slices.Contains(views, cmp.Or(q.Group, q.By))
}

// SelectWaiting returns the groups of one host that match the question, up to a limit. It sets the node of the inbound ones.
func (q Question) SelectWaiting(node string, groups []flow.WaitingGroup) []flow.WaitingGroup {
	if len(groups) == 0 {
		return nil
	}

	filter, err := q.Filter()
	if err != nil {
		return nil // reading the counts reports the error
	}

	var selected []flow.WaitingGroup
	for _, group := range groups {
		if group.Direction == flow.Inbound {
			group.Node = node
		}

		if filter.Between(group.Source, group.Destination) && q.Selects(&group.Call) {
			selected = append(selected, group)
		}
	}

	return flow.LimitWaiting(selected)
}

// groupWaiting totals both sides' waiting requests for each row of the report.
func (q Question) groupWaiting(groups []flow.WaitingGroup) map[Key]flow.Waiting {
	rows := map[Key]flow.Waiting{}

	for _, group := range flow.MergeWaiting(groups) {
		key := Key{Call: flow.Call{Destination: group.Destination}}

		switch cmp.Or(q.Group, q.By) {
		case flow.ByCall:
			key.Call, key.Decision = group.Call, flow.Passed
		case flow.ByEndpoint:
			key.Port, key.Method, key.Path = group.Port, group.Method, group.Path
		case flow.ByInstance:
			key.Node, key.Instance = group.Node, group.Instance
		case flow.ByEdge:
			key.Source = group.Source
		default:
		}

		if step := int64(q.Step.Std().Seconds()); step > 0 { // they belong to the last step
			key.Time = q.Now.Unix() - (q.Now.Unix()-q.Since.Unix())%step
		}

		total := rows[key]
		total.Add(group.Waiting)
		rows[key] = total
	}

	return rows
}
