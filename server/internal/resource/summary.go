package resource

import (
	"encoding/json"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/abbrev"
	"github.com/meshd/meshd/server/client"
)

// maxSummaryFields is the number of changed fields that an event's summary names.
const maxSummaryFields = 4

// summarize says what a change did, such as "intention web → api updated: deny (was allow)".
func summarize(change client.Change) string {
	summary := string(change.Kind) + " " + change.Name + " " + change.Change

	if change.Kind == client.KindIntention {
		before, after := accessOf(change.Before), accessOf(change.After)

		switch {
		case before == after: // such as a new reason
		case before == "":
			return summary + ": " + after
		case after == "":
			return summary + " (was " + before + ")"
		default:
			return summary + ": " + after + " (was " + before + ")"
		}
	}

	var before, after any
	if json.Unmarshal(change.Before, &before) != nil || json.Unmarshal(change.After, &after) != nil {
		return summary // it was created or deleted
	}

	if fields := changedFields("", before, after); len(fields) > 0 {
		summary += ": " + abbrev.List(fields, maxSummaryFields)
	}

	return summary
}

// accessOf describes what an intention allows, or returns "" if there is none.
func accessOf(spec json.RawMessage) string {
	var intention intentions.Intention
	if json.Unmarshal(spec, &intention) != nil {
		return ""
	}

	if intention.Expires != nil {
		return intention.Summary() + ", until " + intention.Expires.UTC().Format(time.RFC3339)
	}

	return intention.Summary()
}

// changedFields describes the differences between two decoded JSON values. It shows only numbers, because a string may be a secret.
func changedFields(path string, before, after any) (fields []string) {
	switch {
	case reflect.DeepEqual(before, after):
		return nil
	case before == nil:
		return []string{"added " + path}
	case after == nil:
		return []string{"removed " + path}
	}

	switch old := before.(type) {
	case map[string]any:
		if updated, ok := after.(map[string]any); ok {
			all := maps.Clone(old)
			maps.Copy(all, updated)

			for _, key := range slices.Sorted(maps.Keys(all)) {
				fields = append(fields, changedFields(strings.TrimPrefix(path+"."+key, "."), old[key], updated[key])...)
			}

			return fields
		}
	case []any:
		// After an insertion or a removal, the elements at the same index are unrelated.
		if updated, ok := after.([]any); ok && len(updated) == len(old) {
			for i := range old {
				fields = append(fields, changedFields(fmt.Sprintf("%s[%d]", path, i), old[i], updated[i])...)
			}

			return fields
		}
	case float64:
		if updated, ok := after.(float64); ok {
			return []string{fmt.Sprintf("%s from %.15g to %.15g", path, old, updated)}
		}
	}

	return []string{"changed " + path}
}
