package client

import (
	"context"
	"net/http"
)

// A DanglingReference is a name, in a resource or a service file, that refers to nothing.
type DanglingReference struct {
	// Kind and Name identify the resource that contains the reference.
	Kind Kind   `json:"kind"`
	Name string `json:"name"`
	// Problem describes the reference and what is missing. It includes the suggestion, if there is one.
	Problem string `json:"problem"`
	// Nearest is the existing name that was probably meant.
	Nearest string `json:"nearest,omitempty"`
	// Pending means that nothing suggests a mistake: the target may just not be deployed yet.
	Pending bool `json:"pending,omitzero"`
}

// DanglingReferences is the response to GET /v1/references/dangling.
type DanglingReferences struct {
	// References lists the probable mistakes first, and then the pending references.
	References []DanglingReference `json:"references"`
	// Omitted counts the references that didn't fit in the list.
	Omitted int `json:"omitted,omitzero"`
}

// DanglingReferences returns the names that refer to nothing. It covers only resources and targets that the caller may read.
func (c *Client) DanglingReferences(ctx context.Context) (DanglingReferences, error) {
	return do[DanglingReferences](ctx, c, http.MethodGet, "/v1/references/dangling", nil)
}
