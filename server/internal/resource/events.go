package resource

import (
	"fmt"

	"github.com/meshd/meshd/server/client"
)

// maxApplyEvents limits the events of one transaction, so that they can't evict all others.
const maxApplyEvents = 200

// recordEvents adds a committed transaction's changes to the timeline.
func (t *Transaction) recordEvents(by string) {
	all := client.TimelineEvent{Kind: client.TimelineApply, Time: t.registry.cfg.Now(), By: by, Revision: t.result.Position.Revision}
	changed := 0
	for i, change := range t.result.Changes {
		if change.Change == client.ChangeUnchanged {
			continue
		}
		if changed++; changed > maxApplyEvents {
			continue
		}
		scope, known := t.scopeOfChange(i)
		if !known {
			scope = t.caller.Scope
		}
		e := all
		e.Resource, e.Name, e.Summary = change.Kind, change.Name, summarize(change)
		if t.undoing {
			e.Summary = "undo: " + e.Summary
		}
		if scope.Namespace != "" {
			e.Service = scope.Namespace + "/" + scope.Name
		}
		if scope.SourceNamespace != "" {
			e.Source = scope.SourceNamespace + "/" + scope.Source
		}
		t.registry.cfg.Timeline.Record(e)
	}
	if changed > maxApplyEvents {
		all.Summary = fmt.Sprintf("%d more resources were changed in the same transaction", changed-maxApplyEvents)
		t.registry.cfg.Timeline.Record(all)
	}
}
