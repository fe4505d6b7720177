package registry

import "time"

// Scan reads the folder once, as Run does at that time.
func (r *Registry) Scan(now time.Time) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.scan(now, settle, nil)
}
