package view

import "github.com/meshd/meshd/catalog"

// Gateway is the topic of a gateway that the host runs, and of the services behind it.
func Gateway(name catalog.Name) Topic { return Topic{Kind: "gateway", Name: name.String()} }
