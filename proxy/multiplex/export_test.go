package multiplex

// Packing reports whether a group is packing requests onto one link.
func Packing(g *Group) bool { return g.demand.packing.Load() }
