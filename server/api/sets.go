package api

import (
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/apierr"
	"github.com/meshd/meshd/server/internal/resource"
)

// deleteSet deletes a set and, with ?prune=true, its members.
func (a *API) deleteSet(c *call) (any, error) {
	name, q := c.PathValue("name"), c.URL.Query()
	prune, err := boolParameter(q, "prune")
	if err != nil {
		return nil, err
	}
	if q.Has("revision") {
		return nil, apierr.BadField("revision", "not supported when deleting a set")
	}
	if _, err := a.cfg.State.Fresh(c.Context()); err != nil { // as in delete
		return nil, err
	}
	return a.transact(c, resource.NoteDeleteSet+name, false, func(t *resource.Transaction) error { return t.RemoveSet(name, prune) })
}

// checkSet validates how a request specifies its set.
func checkSet(req client.ApplyRequest, p *catalog.Problems) {
	switch {
	case req.Set != "":
		if err := catalog.CheckLabel(req.Set); err != nil {
			p.Add("set", "%v", err)
		}
		if len(req.Resources) == 0 {
			p.Add("resources", "a set must contain at least one resource; delete the set instead")
		}
	case req.Prune:
		p.Add("prune", "requires a set, because only resources in a set can be pruned")
	}
}
