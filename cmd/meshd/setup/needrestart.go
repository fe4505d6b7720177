//go:build linux

package setup

import (
	"context"
	"path/filepath"
)

// needrestartFile keeps needrestart from restarting the proxy and the server after a package transaction.
const needrestartFile = "/etc/needrestart/conf.d/meshd.conf"

// needrestart plans to write the override, unless the package provides it. It doesn't matter
// whether needrestart is installed, because it can be installed later.
func (p *Plan) needrestart() error {
	m := p.machine
	if m.hasPackage() {
		return nil
	}

	dir := filepath.Dir(needrestartFile)
	if err := p.dirs(filepath.Dir(dir), dir); err != nil {
		return err
	}

	data := []byte(m.NeedrestartOverride)
	file := entry{Kind: kindFile, Name: needrestartFile, Sum: sum(data)}
	p.ensure(file, m.exists(needrestartFile), "write "+needrestartFile, func(context.Context) error {
		return m.write(needrestartFile, data, 0o644, "")
	})

	return nil
}
