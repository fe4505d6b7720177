package multiplex

// Packing reports whether a group is packing requests onto one link.
func Packing(g *Group) bool { return g.demand.packing.Load() }

// Used returns how much of a budget is in use.
func Used(b *Budget) int64 { return b.used.Load() }
