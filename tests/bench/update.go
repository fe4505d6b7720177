package main

import (
	"errors"
	"fmt"
	"os"
	"slices"
)

// validateUpdate rejects an -update that would drop rows from a table, before any time is spent on measuring.
func (o options) validateUpdate() error {
	if o.update == "" {
		return nil
	}
	if _, err := os.Stat(o.update); err != nil {
		return fmt.Errorf("-update: %w", err)
	}

	for _, r := range o.suite.rows() {
		tableChanges := o.measures(func(other row) bool { return other.section == r.section })
		if tableChanges && !o.has(r.name) {
			return fmt.Errorf("-update replaces whole tables; add %s to -only", r.name)
		}
	}
	return nil
}

// updatePage replaces the measured tables in a published page. An empty path updates nothing.
func (r *report) updatePage(path string) error {
	if path == "" {
		return nil
	}

	unmeasured := slices.ContainsFunc(r.Rows, func(result *rowResult) bool { return len(result.Samples) == 0 })
	if unmeasured || len(r.failures()) > 0 {
		return errors.New("the page was not updated, because results are missing")
	}

	data, err := os.ReadFile(path)
	if err != nil {
		return err
	}

	page, err := r.pageSection().UpdateIn(string(data))
	if err != nil {
		return fmt.Errorf("update %s: %w", path, err)
	}
	return os.WriteFile(path, []byte(page), 0o644)
}
