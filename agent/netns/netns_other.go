//go:build !linux

package netns

import (
	"errors"
	"fmt"
)

// At fails: only Linux has network namespaces.
func At(path string) (Namespace, error) {
	return Namespace{}, fmt.Errorf("open %s: %w", path, errors.ErrUnsupported)
}

// In returns what f returns: there is only the agent's own network.
func In[T any](_ Namespace, f func() (T, error)) (T, error) { return f() }
