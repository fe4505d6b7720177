package ca

// A Step is what the servers ask of every host during a rotation of the root. The zero Step asks nothing.
type Step struct {
	// ID is what a host acknowledges once it has done all that the other fields ask for.
	ID string `json:"id"`
	// Roots is the Bundle.Hash of the roots that the host and its proxy must have.
	Roots Hash `json:"roots"`
	// Leaving, unless zero, is the key of a root under which the host must have no leaf.
	Leaving Hash `json:"leaving,omitzero"`
	// Drain says that no connection of the host may depend on that root either.
	Drain bool `json:"drain,omitempty"`
}
