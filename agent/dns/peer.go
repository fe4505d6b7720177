package dns

import "github.com/meshd/meshd/catalog"

// peerForm is the hint returned for a malformed name in a peer mesh.
const peerForm = "expected SERVICE[.NAMESPACE].virtual.PEER.mesh"

// inPeer answers for the labels below PEER.mesh. Imported services have only virtual addresses, because their instances' addresses may
// belong to unrelated hosts in this network.
func (q question) inPeer(peer string, labels []string) answer {
	directory, n := q.view.Directory(), len(labels)
	virtual := n > 0 && labels[n-1] == kindVirtual
	switch {
	case virtual && n == 3:
		return q.imported(peer, catalog.Name{Namespace: labels[1], Name: labels[0]})
	case virtual && n == 2:
		service := catalog.Name{Namespace: catalog.DefaultNamespace, Name: labels[0]}
		if _, _, ok := directory.AddressesIn(peer, service); !ok && directory.HasNamespace(catalog.WithPeer(peer, labels[0])) {
			return empty(absentTTL) // NXDOMAIN would also deny the names below it (RFC 8020)
		}
		return q.imported(peer, service)
	case !directory.HasPeer(peer):
		return absent(forms)
	case n == 0, virtual && n == 1:
		return empty(absentTTL)
	default:
		return absent(peerForm)
	}
}

// imported answers with the virtual address of a peer mesh's service.
func (q question) imported(peer string, service catalog.Name) answer {
	if _, known := q.view.Directory().Ranges(); !known {
		return unknown(noNames)
	}
	v4, v6, ok := q.view.Directory().AddressesIn(peer, service)
	if !ok {
		return absent("no peer mesh named " + peer + " exports " + service.Short() + " to this mesh")
	}
	a, _ := q.virtual(v4, v6)
	return a
}
