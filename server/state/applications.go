package state

import (
	"iter"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
)

const indexApplication = "\x00application"

// ApplicationInstances yields the instances that ask the Consul API to list them under a name other than their
// service's. The caller must check that they are allowed to.
func ApplicationInstances(s *Snapshot, name catalog.Name) iter.Seq2[catalog.InstanceKey, Record[catalog.Instance]] {
	return tableImpl(Instances).under(s, joinPath(indexApplication, name.Namespace, name.Name)+"/")
}

func applicationIndex(k catalog.InstanceKey, i catalog.Instance) []string {
	name := i.Meta[consul.MetaApplication]
	if name == "" {
		return nil
	}

	return []string{joinPath(indexApplication, k.Service.Namespace, consul.Label(name), k.Service.Name, k.Node, k.ID)}
}
