package manifest

// Guarded returns kinds that pass each resource to check before they decode and validate it. A server
// uses it to bound the work that a file can cause.
func Guarded(kinds []Kind, check func(kind string, spec []byte) error) []Kind {
	guarded := make([]Kind, len(kinds))
	for i, k := range kinds {
		guarded[i] = k
		guarded[i].decode = func(p *problems, d *document) (any, string) {
			if err := check(k.name, d.json); err != nil {
				p.add(d.line, "", "%v", err)
				return nil, ""
			}
			return k.decode(p, d)
		}
	}
	return guarded
}
