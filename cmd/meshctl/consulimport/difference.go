package consulimport

import "github.com/meshd/meshd/internal/platform/consul"

// differenceNote returns a note that prevents a match until a user accepts it. Append it to the notes of the Input or
// the Result. Code that has a consul.Object calls its Differ method instead.
func differenceNote(where, field string, d consul.Difference) Note {
	return Note{Effect: Changed, Where: where, Field: field, Text: d.Text, Difference: d.Name(), Remedy: d.Remedy}
}

// notedDifferences returns the differences that were found while the input was read and converted.
func (r *Result) notedDifferences() (all []Unknown) {
	for _, n := range r.Notes {
		if n.Difference != "" {
			all = append(all, Unknown{Name: n.Difference, Where: n.Where, Field: n.Field, Text: n.Text, Remedy: n.Remedy})
		}
	}

	return all
}
