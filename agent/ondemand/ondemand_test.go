package ondemand_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/agent/ondemand"
	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/catalog"
)

// use has no source for 0.
func use(source, destination int) ondemand.Use {
	u := ondemand.Use{Destination: catalog.Name{Namespace: "to", Name: fmt.Sprint(destination)}}
	if source > 0 {
		u.Source = catalog.Name{Namespace: "from", Name: fmt.Sprint(source)}
	}
	return u
}

func TestBoundedAndKept(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		dir, err := statedir.Open(filepath.Join(t.TempDir(), "state"))
		if err != nil {
			t.Fatal(err)
		}
		log := slog.New(slog.DiscardHandler)
		s := ondemand.Load(dir, log)
		for source := range 5 {
			for i := range ondemand.MaxPerSource + 1 {
				<-time.After(time.Second)
				if err := s.Note(use(source, i)); errors.Is(err, ondemand.ErrFull) != (source == 4 || i == ondemand.MaxPerSource) {
					t.Fatalf("use %d of source %d: %v", i, source, err)
				}
			}
		}
		ctx, stop := context.WithCancel(t.Context())
		go s.Run(ctx) //nolint:errcheck // always nil
		defer stop()
		<-time.After(24 * time.Hour)
		err = errors.Join(s.Note(use(0, 0)), s.Note(use(4, 0)))
		synctest.Wait()
		all := ondemand.Load(dir, log).All()
		if err != nil || len(all) != ondemand.Max || !slices.Equal(all, s.All()) || all[0] != use(0, 0) || slices.Contains(all, use(0, 1)) {
			t.Errorf("%d are on disk, and only the least recent one may have made room: %v", len(all), err)
		}
	})
}

func TestOneNamespaceLeavesRoom(t *testing.T) {
	t.Parallel()
	dir, err := statedir.Open(filepath.Join(t.TempDir(), "state"))
	if err != nil {
		t.Fatal(err)
	}
	s := ondemand.Load(dir, slog.New(slog.DiscardHandler))
	for i := range ondemand.Max + 1 {
		if err := s.Note(use(1+i%8, i)); (err != nil) != (i == ondemand.Max) {
			t.Fatalf("use %d: %v", i, err)
		}
	}
	if err := s.Note(ondemand.Use{Source: catalog.Name{Namespace: "other", Name: "web"}, Destination: use(0, 0).Destination}); err != nil {
		t.Error(err)
	}
}
