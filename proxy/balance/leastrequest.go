package balance

// lessLoaded returns the one of two random candidates with fewer outstanding requests, and a if they are equal (M. Mitzenmacher, "The
// Power of Two Choices in Randomized Load Balancing", 1996). It needs to know only the requests of its own proxy. If many proxies
// picked the least loaded candidate of all, they would all pick the same one.
//
// Weights count twice. Candidates are drawn in proportion to their weight, and of two equals the first is picked, so idle endpoints
// share by weight. Load is outstanding requests divided by weight, so busy endpoints share by weight, too.
func (p *Pool) lessLoaded(a, b int, now int64) int {
	if p.state(b).Outstanding()*int64(p.current(a, now)) < p.state(a).Outstanding()*int64(p.current(b, now)) {
		return b
	}
	return a
}
