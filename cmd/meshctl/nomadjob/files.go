package nomadjob

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
)

var (
	jobFileName  = regexp.MustCompile(`(?i)\.(nomad|hcl)|\.job($|\.)|\.json$`)
	documentName = regexp.MustCompile(`(?i)\.(md|mdx|rst|adoc)$`)
	jobContent   = regexp.MustCompile(`(?m)(^|\]\]|%\})\s*job\s+\S.*\{|"TaskGroups"\s*:`)

	jinjaName    = regexp.MustCompile(`(?i)\.(j2|jinja2?)($|\.)`)
	jinjaSyntax  = regexp.MustCompile(`\{%[-+]?\s*(if|for|set|include|extends|import|from|macro|block|raw)\b|(?m:^\s*\{#)|(=|job)\s*"?\{\{\s*\w[\w.]*\s*(\||\}\})`)
	packSyntax   = regexp.MustCompile(`\[\[-?\s*(\.[A-Za-z_]|\$\w+\s*:=|(var|template|define|meta|if|range|with|or|env|consulKey\w*|fileContents)\s)`)
	templateName = regexp.MustCompile(`(?i)\.(tpl|tmpl|tftpl|template|erb)($|\.)`)
	// Nomad's own variables are in uppercase or contain a dot.
	placeholder = regexp.MustCompile(`\$\{\s*[a-z]\w*\s*\}|<%`)
)

// Skipped is a file, a directory or a job that got no verdict.
type Skipped struct {
	Where  string `json:"where"`
	Reason string `json:"reason"`
}

// ReadFiles reads a job file, or all job files in a directory tree, following symbolic links. Every file yields a job or is
// listed as skipped. A file that cannot be read or parsed is not an error, so that it doesn't hide the others: its verdict is Unknown.
func ReadFiles(root string, variables Variables) ([]Job, []Skipped, error) {
	info, err := os.Stat(root)
	if err != nil {
		return nil, nil, err
	}

	s := scan{variables: variables, visited: map[string]bool{}}
	if info.IsDir() {
		s.directory(root)
	} else {
		s.file(root, true)
	}

	if len(s.jobs) == 0 {
		return nil, nil, fmt.Errorf("no Nomad jobs found in %s: specify a job file, or a directory with .nomad, .hcl, .job or .json files", root)
	}
	return s.jobs, s.skipped, nil
}

// A scan collects the jobs in a directory tree.
type scan struct {
	variables Variables
	visited   map[string]bool
	jobs      []Job
	skipped   []Skipped
}

func (s *scan) skip(path, reason string) { s.skipped = append(s.skipped, Skipped{path, reason}) }

func (s *scan) fail(path string, err error) {
	s.jobs = append(s.jobs, unknownJob(path, reasonUnreadable, err))
}

func (s *scan) directory(dir string) {
	resolved, err := filepath.Abs(dir)
	if err == nil {
		resolved, err = filepath.EvalSymlinks(resolved)
	}
	if err != nil {
		s.fail(dir, err)
		return
	}

	if s.visited[resolved] {
		s.skip(dir, "already read under another name")
		return
	}
	s.visited[resolved] = true

	entries, err := os.ReadDir(dir)
	if err != nil {
		s.fail(dir, err)
	}
	for _, entry := range entries {
		s.entry(filepath.Join(dir, entry.Name()))
	}
}

func (s *scan) entry(path string) {
	name := filepath.Base(path)
	info, err := os.Stat(path)

	switch {
	case strings.HasPrefix(name, "."):
		s.skip(path, "hidden")
	case err != nil:
		s.fail(path, err)
	case info.IsDir():
		s.directory(path)
	case documentName.MatchString(name):
		s.skip(path, "documentation")
	case jobFileName.MatchString(name):
		s.file(path, true)
	case !info.Mode().IsRegular() || info.Size() > maxHCL:
		s.skip(path, "not a job file")
	default:
		s.file(path, false)
	}
}

// file reads a file. Nomad accepts any name, so the content decides unless a job is expected.
func (s *scan) file(path string, expected bool) {
	data, err := readFile(path)
	if err != nil {
		s.fail(path, err)
		return
	}

	var jobs []Job
	if expected || jobContent.Match(data) {
		jobs = Parse(path, data, s.variables)
	}
	if len(jobs) == 0 {
		s.skip(path, "contains no job")
	}
	s.jobs = append(s.jobs, jobs...)
}

// templateKind says what kind of template a job file is, or returns "". A template can be valid HCL if its placeholders are
// in strings. But a job can also embed an application's templates, so a file that parsed needs stronger evidence.
func templateKind(path string, data []byte, parsed bool) string {
	name := filepath.Base(path)
	suspect := !parsed || templateName.MatchString(name)

	switch {
	case jinjaName.MatchString(name):
		return "a Jinja template"
	case packSyntax.Match(data) && (suspect || !bytes.Contains(data, []byte(`"[["`))):
		return "a Nomad Pack or Levant template"
	case suspect && jinjaSyntax.Match(data):
		return "a Jinja template"
	case templateName.MatchString(name) && placeholder.Match(data):
		return "a template for Terraform or a similar tool"
	default:
		return ""
	}
}
