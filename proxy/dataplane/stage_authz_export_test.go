package dataplane

// MarkEnded puts the plane in the state that it has just before a shutdown cuts its connections.
func MarkEnded(p *Plane) { p.shutdown.ended.Store(true) }
