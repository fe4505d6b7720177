package main

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"

	"github.com/meshd/meshd/tests/bench/harness"
)

// pageSection is a table of the page, and the parts of a run that fill it.
type pageSection struct {
	table harness.Table
	parts []string
}

func (r *report) pageSections() []pageSection {
	return []pageSection{
		{r.writesTable(), []string{partWrites}},
		{r.recoveryTable(), []string{partFailover, partStop}},
		{r.busyTable(), []string{partBusy}},
		{r.loadTable(), []string{partLoad, partCrowd}},
		{r.idleTable(), []string{partIdle}},
		{r.latencyTable(), []string{partLatency}},
		{r.sizingTable(), []string{partSizing}},
		{r.fleetTable(), []string{partFleet}},
		{r.outageTable(), []string{partOutage}},
	}
}

// tables returns the tables that the manual publishes.
func (r *report) tables() []harness.Table {
	var tables []harness.Table
	for _, section := range r.pageSections() {
		tables = append(tables, section.table)
	}
	return tables
}

// validateUpdate rejects a page that can't be updated, before any time is spent on measuring.
func (o options) validateUpdate() error {
	if o.update == "" {
		return nil
	}

	page, err := os.ReadFile(o.update)
	if err == nil {
		_, err = new(report).page(nil).UpdateIn(string(page))
	}
	if err != nil {
		return fmt.Errorf("-update: %w", err)
	}
	if o.has(partSizing) && !o.has(partLatency) {
		return errors.New("-update: the sizing table gets its per-host rows from the latency benchmark; add latency to -only")
	}
	return nil
}

// updatePage rewrites the measured sections of the -update page. A section with incomplete results keeps its old content.
func (r *report) updatePage() error {
	if r.options.update == "" {
		return nil
	}

	data, err := os.ReadFile(r.options.update)
	if err != nil {
		return err
	}

	var complete []harness.Table
	incomplete := func(part string) bool { return !slices.Contains(r.Completed, part) }
	var skipped []error
	for _, section := range r.pageSections() {
		if !slices.ContainsFunc(section.parts, r.options.has) {
			continue
		}
		if len(section.table.Rows) == 0 || slices.ContainsFunc(section.parts, incomplete) {
			skipped = append(skipped, fmt.Errorf("the section %q was not updated: it needs a successful run of -only %s",
				section.table.Title, strings.Join(section.parts, ",")))
			continue
		}

		complete = append(complete, section.table)
	}

	page, err := r.page(complete).UpdateIn(string(data))
	if err != nil {
		return err
	}
	return errors.Join(errors.Join(skipped...), os.WriteFile(r.options.update, []byte(page), 0o644))
}
