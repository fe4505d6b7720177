package resource

import (
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"slices"

	"github.com/meshd/meshd/server/client"
)

// Reviewed wraps a transaction's function so that a dry run reports the digest of its changes. If digest isn't empty, the
// transaction fails unless its changes have that digest.
func Reviewed(digest string, fn func(*Transaction) error) func(*Transaction) error {
	return func(t *Transaction) error {
		if err := fn(t); err != nil || digest == "" && !t.result.DryRun {
			return err
		}

		actual := digestOf(t.result.Changes)
		if digest != "" && digest != actual {
			return &client.Error{
				Code: client.CodeConflict, Message: "the resources have changed since the dry run; nothing was changed",
				Next: "review the change again",
			}
		}

		if t.result.DryRun {
			t.result.Digest = actual
		}

		return nil
	}
}

// digestOf identifies which resources a write changes, and from which values. The new values follow from the request.
func digestOf(changes []client.Change) string {
	var lines []string

	for _, c := range changes {
		if c.Change != client.ChangeUnchanged {
			lines = append(lines, fmt.Sprintf("%q %q %q %x\n", c.Kind, c.Name, c.Change, sha256.Sum256(c.Before)))
		}
	}

	slices.Sort(lines)

	hash := sha256.New()
	for _, line := range lines {
		hash.Write([]byte(line))
	}

	return hex.EncodeToString(hash.Sum(nil)[:16])
}
