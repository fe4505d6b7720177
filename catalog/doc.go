// Package catalog holds the nouns of the mesh: namespaces, nodes, services,
// instances, their checks and health, and the definitions that people write
// for an agent.
//
// There is one struct per noun. The JSON of a spec (what a user or an agent
// declares) is at once its stored form and its API form; status (what was
// observed) has structs and keys of its own. No machine rewrites a spec:
// defaults are a view, [Service.WithDefaults] and its like, that is never
// stored. Validate reports every problem of a value, each as a [*FieldError]
// that says where, what and what to do instead.
//
// The package is pure: it does no I/O, starts no goroutine and does not log.
// All values are safe for concurrent reading.
package catalog
