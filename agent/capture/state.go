package capture

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"time"

	"github.com/meshd/meshd/agent/netns"
	"github.com/meshd/meshd/agent/statedir"
)

// stateFile exists from before the first rule is loaded until after the last is removed.
const stateFile = "capture.json"

// Mode indicates whether capture is enabled on a host.
type Mode string

// The modes.
const (
	Off         Mode = "off"
	Unconfirmed Mode = "unconfirmed"
	On          Mode = "on"
)

// state is the content of stateFile. Its maps are replaced, never changed.
type state struct {
	Mode Mode   `json:"mode"`
	Boot string `json:"boot"`
	// Until is the uptime at which a trial ends.
	Until time.Duration `json:"until,omitzero"`
	// Networks is keyed by name. When capture is off, it contains the networks that still need cleanup.
	Networks map[string]*Rules `json:"networks,omitempty"`
	NextPort uint16            `json:"next_port"`
	Units    map[string]unit   `json:"units,omitempty"`
	Exposure bootExposure      `json:"exposure,omitzero"`
}

// fromEarlierBoot reports whether the state was read from a file that was last written before this boot.
func (s state) fromEarlierBoot() bool { return s.Boot != bootID() }

// readState reads stateFile. On error, the returned state's mode is Off.
func readState(dir statedir.Dir) (state, error) {
	var s state
	data, err := dir.Read(stateFile)
	if errors.Is(err, fs.ErrNotExist) {
		return state{Mode: Off}, nil
	}
	if err == nil {
		err = json.Unmarshal(data, &s)
	}
	if err == nil && s.Networks[""] == nil {
		err = errors.New("the file contains no rules")
	}
	if err != nil {
		return state{Mode: Off}, fmt.Errorf("read the capture state: %w", err)
	}
	if s.fromEarlierBoot() {
		s.Exposure = bootExposure{}
		s.Until, s.Networks = 0, map[string]*Rules{"": s.Networks[""]}
	}
	if s.expired() {
		s.Mode = Off
	}
	return s, nil
}

func (s state) write(dir statedir.Dir) error {
	s.Boot = bootID()
	data, err := json.Marshal(s)
	if err == nil {
		err = dir.Write(stateFile, data)
	}
	if err != nil {
		return fmt.Errorf("save the capture state: %w", err)
	}
	return nil
}

func (s state) expired() bool { return s.Mode == Unconfirmed && uptime() >= s.Until }

// trial returns the time left in the trial. It returns 0 only if there is no trial.
func (s state) trial() time.Duration {
	if s.Mode != Unconfirmed {
		return 0
	}
	return max(s.Until-uptime(), 1)
}

// undo removes all rules and then the state file. It works even if the disk is full.
func (s state) undo(dir statedir.Dir) error {
	if s.Mode = Off; s.Networks[""] != nil {
		_ = s.write(dir) // lets the next process finish the job if this one is killed
	}
	errs := []error{clean(netns.Namespace{}), Rules{}.keepMarkSetting(s.Networks[""])}
	for _, r := range s.Networks {
		if !r.host() {
			errs = append(errs, clean(r.Network))
		}
	}
	if err := errors.Join(errs...); err != nil {
		return err
	}
	_ = dir.Remove(unitKeyFile) // it exists only on hosts with exact units, and is useless without the rules
	if err := dir.Remove(stateFile); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}

// Undo turns capture off while no agent runs.
func Undo(ctx context.Context, dir statedir.Dir) error {
	s, _ := readState(dir) // the host's own network can be cleaned without the state
	if err := s.undo(dir); err != nil {
		return err
	}

	return awaitStandbyRelease(ctx)
}
