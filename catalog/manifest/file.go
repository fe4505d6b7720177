package manifest

import (
	"bytes"
	"path/filepath"
	"strings"
	"unicode/utf8"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/inputfile"
)

type format uint8

const (
	formatNone format = iota
	formatHCL
	formatYAML
	formatJSON
)

// formatByName returns the format that a file's extension indicates.
func formatByName(name string) format {
	switch strings.ToLower(filepath.Ext(name)) {
	case ".hcl":
		return formatHCL
	case ".yaml", ".yml":
		return formatYAML
	case ".json":
		return formatJSON
	default:
		return formatNone
	}
}

// ShouldRead reports whether a file in a directory should be read: it has a supported extension, or a wrong one for which the
// error can suggest a fix. Files left behind by editors and package managers, such as web.hcl.bak, are skipped.
func ShouldRead(name string) bool { return formatByName(name) != formatNone || rename(name) != "" }

// rename suggests the correct name for a misnamed file, or returns "" if it can't be determined.
func rename(name string) string {
	name = filepath.Base(name)
	ext := filepath.Ext(name)
	stem := strings.TrimSuffix(name, ext)
	switch strings.ToLower(ext) {
	case ".txt": // which some editors add, and some file managers hide
		if formatByName(stem) != formatNone {
			return stem
		}
	case ".conf":
		if stem != "" {
			return stem + ".hcl, " + stem + ".yaml or " + stem + ".json, depending on its format"
		}
	}
	return Mistyped(name)
}

// Mistyped returns the correct name of a file whose extension has a typo, or "".
func Mistyped(name string) string {
	ext := filepath.Ext(name)
	typed := strings.ToLower(strings.TrimPrefix(ext, "."))

	right := catalog.Closest(typed, []string{"yaml", "yml", "hcl", "json"})
	if right == "" || right == typed {
		return ""
	}

	// Other formats are just as close. They lack the first letter (.xml, .ml), replace one (.hql) or add a suffix (.jsonl).
	foreign := strings.Trim(typed, right+" ")
	if !strings.Contains(typed, right[:1]) || foreign != "" && (len(typed) == len(right) || strings.HasPrefix(typed, right)) {
		return ""
	}

	return strings.TrimSuffix(name, ext) + "." + right
}

// formatOf returns the format of the file, and its text in UTF-8. It
// is formatNone, with a problem recorded, if the file can't be read.
func formatOf(p *problems, data []byte) (format, []byte) {
	if len(data) > MaxSize {
		p.add(0, "", "the file has %d bytes, but at most %d are allowed: split the file", len(data), MaxSize)
		return formatNone, nil
	}
	f := formatByName(p.file)
	if f == formatNone {
		if right := rename(p.file); right != "" {
			p.add(0, "", "the file extension determines the format: rename it to %s", right)
		} else {
			p.add(0, "", "the file extension determines the format: use .hcl, .yaml or .json, not %q", strings.ToLower(filepath.Ext(p.file)))
		}
		return formatNone, nil
	}
	data = inputfile.Text(data)
	switch {
	case bytes.IndexByte(data, 0) >= 0:
		p.add(0, "", "the file contains zero bytes, as UTF-16 without a byte order mark does: save it as UTF-8")
		return formatNone, nil
	case !utf8.Valid(data):
		good := 0
		for r, n := utf8.DecodeRune(data); r != utf8.RuneError || n > 1; r, n = utf8.DecodeRune(data[good:]) {
			good += n
		}
		p.add(1+bytes.Count(data[:good], []byte("\n")), "", "the file is not valid UTF-8: save it as UTF-8")
		return formatNone, nil
	}
	return f, data
}
