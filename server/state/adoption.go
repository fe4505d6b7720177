package state

import "github.com/meshd/meshd/catalog"

// Adoptions holds the adoption stages, by service.
var Adoptions = newTable(table[catalog.Name, catalog.Adoption]{
	kind: "adoption", encode: encodeService, decode: decodeService, read: lenient[catalog.Name, catalog.Adoption],
	level: adoptionLevel, hasQuota: true,
})

// adoptionLevel returns the feature level of an adoption. Below level 6, an agent would leave a closed port open. Below level 7, it
// would deliver remote calls to the application's localhost address.
func adoptionLevel(a catalog.Adoption) int {
	if a.PreserveDialedAddress {
		return 7
	}

	return 6
}
