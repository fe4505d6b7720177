package consulimport

import (
	"cmp"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strings"

	"github.com/meshd/meshd/internal/inputfile"
	"github.com/meshd/meshd/internal/platform/consul"
)

const (
	rebuildRemedy = "set up the equivalent in the mesh, or remove the setting from Consul"
	unknownText   = "is not imported, and may change what callers see"
	unknownRemedy = "check its spelling; then " + rebuildRemedy
)

// differenceNote returns a note that prevents a match until a user accepts it. Append it to the notes of the Input or
// the Result. Code that has a consul.Object calls its Differ method instead.
func differenceNote(where, field string, d consul.Difference) Note {
	return Note{
		Effect: Changed, Where: where, Field: field, Text: d.Text, Difference: d.Name(), Remedy: d.Remedy, unsafe: d.Unsafe,
	}
}

// droppedNote is like differenceNote, for a part of the input that has no effect in the mesh.
func droppedNote(where, field string, d consul.Difference) Note {
	note := differenceNote(where, field, d)
	note.Effect = Dropped

	return note
}

// skippedFile returns the note for a file that isn't read. Only documentation and keys are known to have no settings.
func skippedFile(path, where string) Note {
	const text = "skipped: only .hcl and .json files are read"

	if slices.Contains([]string{".md", ".txt", ".pem", ".crt", ".key", ".env"}, filepath.Ext(path)) {
		return Note{Effect: Dropped, Where: where, Text: text, Harmless: true}
	}

	contents := fileText(path)

	return droppedNote(where, "", consul.Difference{
		Kind: "skipped-file", Subject: where, Value: contents, Text: text, Unsafe: callSettings.MatchString(contents),
		Remedy: "if it has Consul settings, convert it to HCL or JSON; otherwise, move it out of the directory",
	})
}

// fileText returns a file's contents for the name of a difference, which must be the same in a Windows checkout. It
// is empty if the file can't be read.
func fileText(path string) string {
	contents, _ := fileLimit.ReadRegularFile(path)

	return strings.ReplaceAll(string(inputfile.Text(contents)), "\r\n", "\n")
}

// notedDifferences returns the differences that were found while the input was read and converted.
func (r *Result) notedDifferences() (all []Unknown) {
	for _, n := range r.Notes {
		if n.Difference == "" && n.Effect == Dropped && !n.Harmless { // no code has to remember to name one
			n = droppedNote(n.Where, n.Field, consul.Difference{
				Kind: "dropped", Subject: n.Where, Value: []string{n.Field, n.Text}, Text: n.Text, Remedy: rebuildRemedy,
			})
		}

		if n.Difference != "" {
			all = append(all, Unknown{
				Name: n.Difference, Where: n.Where, Field: n.Field, Text: n.Text, Remedy: n.Remedy,
				DroppedAuthorization: n.authorizes, Unsafe: n.unsafe,
			})
		}
	}

	return all
}

// report adds the notes of a document. Each setting that was dropped or not read is a difference, unless it is on
// the reviewed list.
func (t *translator) report(d document) {
	for _, n := range d.Notes() {
		t.Notes = append(t.Notes, d.convertNote(n))
	}

	harmless := map[string][]string{} // paths, by reason

	var visit func(s consul.Setting)

	visit = func(s consul.Setting) {
		if !s.IsSet() && (d.class != classAgent || d.live != nil) {
			return
		}

		at := d.locate(s)
		r, reviewed := reviews().find(at.path, fmt.Sprint(s.Value()))

		// In an agent's file, false can turn off a default. Elsewhere, Consul itself adds empty fields.
		disables := s.In.Origin() == nil && s.Value() == false && (!reviewed || at.path == "agent.enablecentralserviceconfig")

		switch children := s.Children(); {
		case !s.IsSet() && !disables, isModeled(at.path, s):
		case len(children) > 0 && reviews().parents[at.path]:
			for _, child := range children {
				visit(child)
			}
		case reviewed && r.isHarmless():
			harmless[r.text] = append(harmless[r.text], s.Path())
		default:
			t.Notes = append(t.Notes, droppedNote(d.where, s.Path(), at.complete(s, consul.Difference{
				Kind: "dropped", Text: cmp.Or(r.text, unknownText), Remedy: cmp.Or(r.remedy, unknownRemedy),
				Unsafe: r.unsafe || !reviewed && decidesCalls(at.path),
			})))
		}
	}

	for _, s := range d.UnreadSettings() {
		visit(s)
	}

	for _, reason := range slices.Sorted(maps.Keys(harmless)) {
		t.Notes = append(t.Notes, Note{
			Effect: Dropped, Where: d.where, Field: strings.Join(harmless[reason], ", "),
			Text: "not translated: " + reason, Harmless: true,
		})
	}
}

func (d document) convertNote(n consul.Note) Note {
	at := d.locate(n.Setting)
	r, reviewed := reviews().find(at.path, "")
	reviewed = reviewed && parentPath(at.path) != "check" // a dropped check's ID can look like one of its fields

	switch {
	case n.Difference != nil && n.Difference.Subject != "":
		return differenceNote(d.where, n.Field, *n.Difference)
	case n.Difference != nil:
		return differenceNote(d.where, n.Field, at.complete(n.Setting, *n.Difference))
	case !n.Dropped:
		return Note{Effect: Changed, Where: d.where, Field: n.Field, Text: n.Text}
	case reviewed && r.isHarmless(), isModeled(at.path, n.Setting):
		return Note{Effect: Dropped, Where: d.where, Field: n.Field, Text: n.Text, Harmless: true}
	}

	note := droppedNote(d.where, n.Field, at.complete(n.Setting, consul.Difference{
		Kind: "dropped", Text: n.Text, Remedy: cmp.Or(r.remedy, rebuildRemedy), Unsafe: n.Unsafe,
	}))
	note.authorizes = d.Has("apiVersion") && d.Anew().Text("Kind") == "ServiceIntentions"

	return note
}

// complete gives a difference the subject and the value of the setting at this location.
func (at location) complete(s consul.Setting, d consul.Difference) consul.Difference {
	value := d.Value
	if value == nil {
		value = s.Value()
	}

	if value == nil { // the key describes a part of the object
		value = s.In.Setting("").Value()
	}

	d.Subject, d.Value = at.subject, []any{at.scope, stableValue(value)}

	return d
}

// isModeled reports whether the model of Consul decides if a setting is a difference, because that depends on more
// than the setting itself.
func isModeled(path string, s consul.Setting) bool {
	switch key := canonicalKey(s.Key); {
	case path == "sidecar.proxy.upstreams":
		return s.Key == ""
	case path == "upstreamconfig.protocol":
		return s.Value() == "tcp" && canonicalKey(s.In.Origin().Key) == "config"
	case key == "envoyextensions":
		return slices.Contains([]string{"service-defaults", "proxy-defaults", "sidecar.proxy"}, parentPath(path))
	default:
		inConfig := parentPath(path) == "config" || parentPath(path) == "upstreamconfig"

		return inConfig && consul.IsEscapeHatch(key)
	}
}
