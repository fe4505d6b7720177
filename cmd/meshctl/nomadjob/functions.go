package nomadjob

import (
	"encoding/base64"
	"errors"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/hashicorp/hcl/v2/ext/tryfunc"
	"github.com/zclconf/go-cty/cty"
	"github.com/zclconf/go-cty/cty/function"
	"github.com/zclconf/go-cty/cty/function/stdlib"
)

// functions returns the supported subset of the functions of Nomad's job files, for a file in dir.
func functions(dir string, m *meter) map[string]function.Function {
	disk := diskFunctions{dir: dir, meter: m}

	all := map[string]function.Function{
		"abs": stdlib.AbsoluteFunc, "can": tryfunc.CanFunc, "ceil": stdlib.CeilFunc, "chomp": stdlib.ChompFunc,
		"coalesce": stdlib.CoalesceFunc, "coalescelist": stdlib.CoalesceListFunc, "compact": stdlib.CompactFunc,
		"contains": stdlib.ContainsFunc, "element": stdlib.ElementFunc, "flatten": stdlib.FlattenFunc, "floor": stdlib.FloorFunc,
		"jsonencode": stdlib.JSONEncodeFunc, "keys": stdlib.KeysFunc, "length": stdlib.LengthFunc, "lookup": stdlib.LookupFunc,
		"lower": stdlib.LowerFunc, "max": stdlib.MaxFunc, "merge": stdlib.MergeFunc, "min": stdlib.MinFunc, "range": stdlib.RangeFunc,
		"reverse": stdlib.ReverseListFunc, "slice": stdlib.SliceFunc, "sort": stdlib.SortFunc, "strlen": stdlib.StrlenFunc,
		"substr": stdlib.SubstrFunc, "title": stdlib.TitleFunc, "trimprefix": stdlib.TrimPrefixFunc, "trimspace": stdlib.TrimSpaceFunc,
		"trimsuffix": stdlib.TrimSuffixFunc, "try": tryfunc.TryFunc, "upper": stdlib.UpperFunc, "values": stdlib.ValuesFunc,
		"zipmap": stdlib.ZipmapFunc, "concat": stdlib.ConcatFunc,

		// These can cost far more than their arguments.
		"distinct":   prepaid(m, stdlib.DistinctFunc, func(args []cty.Value) int64 { return length(args[0]) * measure(args[0]).bytes }),
		"format":     prepaid(m, stdlib.FormatFunc, formatCost),
		"formatlist": prepaid(m, stdlib.FormatListFunc, formatCost),
		"indent":     prepaid(m, stdlib.IndentFunc, indentCost),
		"join":       prepaid(m, stdlib.JoinFunc, func(args []cty.Value) int64 { return length(args[0]) * measure(cty.TupleVal(args)).elements }),
		"jsondecode": prepaid(m, stdlib.JSONDecodeFunc, jsonCost),
		"parseint":   prepaid(m, stdlib.ParseIntFunc, func(args []cty.Value) int64 { return length(args[0]) * length(args[0]) }),
		"replace":    prepaid(m, stdlib.ReplaceFunc, func(args []cty.Value) int64 { return occurrences(args[0], args[1]) * length(args[2]) }),
		"split":      prepaid(m, stdlib.SplitFunc, func(args []cty.Value) int64 { return occurrences(args[1], args[0]) * elementCost }),
		"trim":       prepaid(m, stdlib.TrimFunc, func(args []cty.Value) int64 { return length(args[0]) * length(args[1]) }),

		"file":         stringFunction(1, disk.file),
		"fileset":      stringFunction(2, disk.fileset),
		"basename":     textFunction(filepath.Base),
		"dirname":      textFunction(filepath.Dir),
		"base64encode": textFunction(func(text string) string { return base64.StdEncoding.EncodeToString([]byte(text)) }),
		// Jobs use this to force a deployment, so any value will do.
		"uuidv4": stringFunction(0, func([]string) cty.Value { return cty.StringVal("00000000-0000-4000-8000-000000000000") }),
	}
	for name, newHash := range hashes() {
		all[name] = textFunction(func(text string) string { return digest(newHash(), []byte(text)) })
	}
	return all
}

func textFunction(convert func(string) string) function.Function {
	return stringFunction(1, func(args []string) cty.Value { return cty.StringVal(convert(args[0])) })
}

// stringFunction returns a function that takes count strings.
func stringFunction(count int, call func([]string) cty.Value) function.Function {
	return function.New(&function.Spec{
		Params: slices.Repeat([]function.Parameter{{Type: cty.String}}, count),
		Type:   function.StaticReturnType(cty.DynamicPseudoType),
		Impl: func(args []cty.Value, _ cty.Type) (cty.Value, error) {
			var texts []string
			for _, arg := range args {
				texts = append(texts, arg.AsString())
			}
			return call(texts), nil
		},
	})
}

// prepaid returns a function that calls f only if the budget covers its estimated cost.
func prepaid(m *meter, f function.Function, estimate func([]cty.Value) int64) function.Function {
	return function.New(&function.Spec{
		Params:   f.Params(),
		VarParam: f.VarParam(),
		Type:     function.StaticReturnType(cty.DynamicPseudoType),
		Impl: func(args []cty.Value, _ cty.Type) (cty.Value, error) {
			if !cty.TupleVal(args).IsWhollyKnown() {
				return cty.DynamicVal, nil
			}
			if !m.charge(estimate(args)) {
				return m.giveUp(errTooExpensive), nil
			}
			return f.Call(args)
		},
	})
}

// length returns the number of bytes in a string, or of elements in a collection.
func length(value cty.Value) int64 {
	switch {
	case value.IsNull():
		return 0
	case value.Type() == cty.String:
		return int64(len(value.AsString()))
	case value.CanIterateElements():
		return int64(value.LengthInt())
	default:
		return 1
	}
}

func occurrences(text, part cty.Value) int64 {
	return int64(strings.Count(text.AsString(), part.AsString()))
}

func indentCost(args []cty.Value) int64 {
	spaces, _ := args[0].AsBigFloat().Int64()
	lines := occurrences(args[1], cty.StringVal("\n")) + 1
	return min(max(spaces, 0), fileBudget) * lines
}

// formatVerb captures the width and the precision of a verb.
var formatVerb = regexp.MustCompile(`%[-+# 0]*(\d*)\.?(\d*)`)

// formatCost assumes that every verb prints the largest argument, once for each element of the longest list.
func formatCost(args []cty.Value) int64 {
	rows, largest := int64(1), int64(numberCost)
	for _, arg := range args[1:] {
		largest = max(largest, measure(arg).bytes)
		if arg.CanIterateElements() {
			rows = max(rows, length(arg))
		}
	}

	row := length(args[0]) + occurrences(args[0], cty.StringVal("%"))*largest
	if row > fileBudget {
		return row
	}

	for _, verb := range formatVerb.FindAllStringSubmatch(args[0].AsString(), -1) {
		width, _ := strconv.ParseInt(verb[1], 10, 32) // 0 if absent, and the maximum on overflow
		precision, _ := strconv.ParseInt(verb[2], 10, 32)
		row += width + precision
	}
	return min(row, fileBudget) * rows
}

// jsonCost accounts for cty, which parses a value again at every level of nesting, and a number in quadratic time.
func jsonCost(args []cty.Value) (cost int64) {
	var depth, digits int64
	var quoted, escaped bool
	for _, c := range args[0].AsString() {
		switch {
		case escaped:
			escaped = false
		case c == '"':
			quoted = !quoted
		case quoted:
			escaped = c == '\\'
		case c == '[' || c == '{':
			depth++
		case c == ']' || c == '}':
			depth = max(0, depth-1)
		case c == ',':
			digits = 0
			cost += numberCost
		case c >= '0' && c <= '9':
			digits++
			cost += digits
		}
		cost += 4 * depth
	}
	return cost
}

// diskFunctions are the functions that read files. Nomad resolves a relative path in its working directory,
// which is assumed to be either this command's or the job's directory.
type diskFunctions struct {
	dir   string
	meter *meter
}

func (d diskFunctions) file(args []string) cty.Value {
	return d.resolve("file() cannot read its file", args[0], func(name string) (cty.Value, bool) {
		data, err := readFile(name)
		if !d.meter.charge(diskAccessCost+int64(len(data))) || err != nil {
			return cty.NilVal, false
		}
		return cty.StringVal(string(data)), true
	})
}

func (d diskFunctions) fileset(args []string) cty.Value {
	return d.resolve("fileset() finds no files", args[0], func(root string) (cty.Value, bool) {
		names, err := d.glob(root, ".", strings.Split(path.Clean(args[1]), "/"))
		if err != nil || len(names) == 0 {
			return cty.NilVal, false
		}
		return cty.SetVal(names), true
	})
}

// resolve reads a path in both directories. The result is unknown if neither has it, or if they disagree.
func (d diskFunctions) resolve(problem, name string, read func(string) (cty.Value, bool)) cty.Value {
	value, found := read(name)
	if !filepath.IsAbs(name) {
		if nearJob, ok := read(filepath.Join(d.dir, name)); ok {
			if found && !value.RawEquals(nearJob) {
				return d.meter.giveUp(errors.New("the path matches different files in the working directory and in the job's directory: " + useJSON))
			}
			value, found = nearJob, true
		}
	}

	if !found {
		return d.meter.giveUp(errors.New(problem + ": run this command in the directory where you run nomad"))
	}
	return value
}

// glob returns the files under root/name that match the segments of a pattern. Unlike filepath.Glob,
// it supports ** and fails if a directory is unreadable.
func (d diskFunctions) glob(root, name string, pattern []string) (names []cty.Value, err error) {
	info, err := os.Stat(filepath.Join(root, name))
	switch {
	case err != nil:
		return nil, err
	case !d.meter.charge(diskAccessCost):
		return nil, errTooExpensive
	case !info.IsDir() && (len(pattern) == 0 || slices.Equal(pattern, []string{"**"})):
		return []cty.Value{cty.StringVal(name)}, nil
	case !info.IsDir() || len(pattern) == 0:
		return nil, nil
	}

	rest := pattern[1:]
	if pattern[0] == "**" {
		if names, err = d.glob(root, name, rest); err != nil {
			return nil, err
		}
		rest = pattern
	}

	entries, err := os.ReadDir(filepath.Join(root, name))
	if err != nil {
		return nil, err
	}
	for _, entry := range entries {
		d.meter.charge(elementCost + int64(len(pattern[0])))
		if ok, _ := path.Match(pattern[0], entry.Name()); !ok {
			continue
		}

		found, err := d.glob(root, path.Join(name, entry.Name()), rest)
		if err != nil {
			return nil, err
		}
		names = append(names, found...)
	}
	return names, nil
}
