package state

import "github.com/meshd/meshd/catalog"

// Adoptions holds the adoption stages, by service.
var Adoptions = namespacedKind[catalog.Adoption]("adoption", nil)
