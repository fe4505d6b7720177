package spiffe_test

import (
	"fmt"

	"github.com/meshd/meshd/ca/spiffe"
)

func ExampleService() {
	fmt.Println(spiffe.Service("mesh.example.com", "shop", "cart"))
	// Output: spiffe://mesh.example.com/ns/shop/svc/cart
}

func ExampleParse() {
	id, err := spiffe.Parse("spiffe://mesh.example.com/ns/shop/svc/cart")
	if err != nil {
		fmt.Println(err)
		return
	}
	fmt.Println(id.TrustDomain, id.Namespace, id.Name)
	// Output: mesh.example.com shop cart
}
