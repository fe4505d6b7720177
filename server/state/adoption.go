package state

import "github.com/meshd/meshd/catalog"

// Adoptions holds the adoption stages, by service.
var Adoptions = newTable(table[catalog.Name, catalog.Adoption]{
	kind: "adoption", encode: encodeService, decode: decodeService, read: lenient[catalog.Name, catalog.Adoption],
	level: adoptionLevel, hasQuota: true,
})

// adoptionLevel returns the feature level of an adoption. Below level 6, an agent would leave a closed port open. Below level 7, it
// would deliver remote calls to the application's localhost address. Below level 8, it would send the calls to a vacant
// floating address to its former holder.
func adoptionLevel(a catalog.Adoption) int {
	if len(a.FloatingIPs) > 0 {
		return 8
	}

	if a.PreserveDialedAddress {
		return 7
	}

	return 6
}
