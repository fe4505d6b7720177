package catalog_test

import (
	"fmt"

	"github.com/meshd/meshd/catalog"
)

func ExampleParseName() {
	for _, text := range []string{"web", "shop/cart"} {
		name, err := catalog.ParseName(text)
		fmt.Println(name.Namespace, name.Name, err)
	}
	// Output:
	// default web <nil>
	// shop cart <nil>
}

// Validate reports all problems at once, each with the path of its field.
func ExampleFieldErrors() {
	service := catalog.Service{Name: "Cart", Ports: []catalog.ServicePort{{Name: "http", Protocol: "smtp"}}}
	for _, problem := range catalog.FieldErrors(service.Validate()) {
		fmt.Println(problem.Field)
	}
	// Output:
	// name
	// ports[0].protocol
}
