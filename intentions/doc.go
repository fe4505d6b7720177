// Package intentions decides who may call whom.
//
// An [Intention] says whether a source may reach a destination, for all of its
// traffic (an action) or request by request (ordered HTTP rules). [Compile]
// makes the intentions of one destination into a [Policy]; [Policy.Decide]
// answers one connection or request.
//
// # Which intention decides
//
// Of the intentions that cover a request's source and destination and have not
// expired, the most specific one decides alone: an exact destination before
// "ns/*" before "*", and among equals an exact source before a [Label] before
// "ns/*" before "*". Where two are equally specific, a deny of either wins. A less specific
// intention is never asked: what the deciding one does not allow is denied.
// Where none covers the request it is denied, unless the destination's namespace
// is observed (see [Facts]), the source is of this mesh, and not even an expired
// intention covers it. An intention in [ModeObserve] and a [Trial] have no part
// in this: [Policy.Observe] tells what they would change.
//
// "*" and "ns/*" cover the mesh's own trust domain only. A foreign source is
// always written with its trust domain: "spiffe://td/ns/x/svc/y",
// "spiffe://td/ns/x/svc/*" or "spiffe://td/*".
//
// # Rules
//
// The first rule whose every condition holds gives the answer; a request that
// matches none is denied. Conditions are read in the way that is safe for the
// rule's action, see [Rule], [HeaderMatch] and [JWTMatch].
//
// # Normalization
//
// Paths are forwarded as they came. [ReadPath] tells what applications may take
// one for, and [Policy.Decide] allows it only if every reading is allowed. Rules
// are written in the form that [NormalizePath] returns, and hosts are forwarded in
// that of [NormalizeHost].
//
// The package is pure: no I/O, no clock (a [Request] carries the time), no
// goroutines, no logging.
package intentions
