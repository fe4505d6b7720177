package logs_test

import (
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"regexp"
	"syscall"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/cmd/internal/logs"
	"github.com/meshd/meshd/tests/testutil/check"
)

// TestJournal: the journal gets a level before each line; a file that somebody put in
// its place, or a terminal, does not.
func TestJournal(t *testing.T) {
	t.Parallel()
	for name, row := range map[string]struct {
		stream func(dev, ino uint64) string
		want   []string
	}{
		"journal": {
			stream: func(dev, ino uint64) string { return fmt.Sprintf("%d:%d", dev, ino) },
			want:   []string{"<7>level=DEBUG", "<6>level=INFO", "<4>level=WARN", "<3>level=ERROR", "<3>meshd: a", "<3>b"},
		},
		"another file": {
			stream: func(dev, ino uint64) string { return fmt.Sprintf("%d:%d", dev, ino+1) },
			want:   []string{"level=DEBUG", "level=INFO", "level=WARN", "level=ERROR", "meshd: a", "b"},
		},
		"no systemd": {
			stream: func(uint64, uint64) string { return "" },
			want:   []string{"level=DEBUG", "level=INFO", "level=WARN", "level=ERROR", "meshd: a", "b"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			file, err := os.Create(filepath.Join(t.TempDir(), "log"))
			if err != nil {
				t.Fatal(err)
			}
			defer func() { _ = file.Close() }()
			var stat syscall.Stat_t
			if err := syscall.Fstat(int(file.Fd()), &stat); err != nil {
				t.Fatal(err)
			}
			env := func(key string) string {
				if key == "JOURNAL_STREAM" {
					return row.stream(stat.Dev, stat.Ino)
				}
				return ""
			}
			output := logs.NewOutput(file, env, "meshd")
			log := output.Logger(slog.LevelDebug)
			log.Debug("one")
			log.With(slog.String("a", "b")).Info("two")
			log.WithGroup("g").Warn("three", slog.String("a", "b"))
			log.Error("four")
			output.Failure(errors.New("a\nb"))
			output.Flush(check.Timeout)
			text, err := os.ReadFile(file.Name())
			if err != nil {
				t.Fatal(err)
			}
			var got []string
			for _, m := range regexp.MustCompile(`(?m)^(<.>)?(?:time=\S+ )?(level=[A-Z]+|meshd: a|b)(?: .*)?$`).FindAllSubmatch(text, -1) {
				got = append(got, string(m[1])+string(m[2]))
			}
			if diff := cmp.Diff(row.want, got); diff != "" {
				t.Errorf("%s\n%s", diff, text)
			}
		})
	}
}
