package stages

import (
	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/catalog"
)

// Recover rebuilds the stages of the host's own services from the capture rules, so that losing the saved State opens no port.
func Recover(rules capture.InEffect, definitions []catalog.Definition) State {
	all := map[catalog.Name]Local{}

	for _, def := range definitions {
		local := all[def.Ref()]

		for _, port := range def.WithDefaults().Ports {
			saved := rules.Port(def, port.Name)

			stage := saved.Stage
			if saved.Guarded {
				stage = catalog.StageClosed
			}

			if stage.AtLeast(local.Stage) {
				local.Stage = stage
			}

			if stage == catalog.StageEnforced {
				local.OpenPorts = append(local.OpenPorts, port.Name)
			}
		}

		if local.Stage != "" {
			all[def.Ref()] = local
		}
	}

	if len(all) == 0 {
		return State{}
	}

	return State{Local: all}
}
