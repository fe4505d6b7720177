package client_test

import (
	"context"
	"encoding/json"
	"fmt"
	"os"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/server/client"
)

// This example connects with a token, and allows web to call api. Get the roots with "meshctl ca roots".
func Example() {
	pem, err := os.ReadFile("roots.pem")
	if err != nil {
		fmt.Println(err)
		return
	}
	roots, err := ca.ParseRootsPEM(pem)
	if err != nil {
		fmt.Println(err)
		return
	}
	mesh, err := client.New(client.Config{Address: "10.0.0.11:7400", Roots: roots, Token: ca.NewSecret([]byte(os.Getenv("MESH_TOKEN")))})
	if err != nil {
		fmt.Println(err)
		return
	}
	result, err := mesh.Apply(context.Background(), client.ApplyRequest{Resources: []client.Resource{
		{Kind: client.KindIntention, Spec: json.RawMessage(`{"source": "web", "destination": "api", "action": "allow"}`)},
	}})
	if err != nil {
		fmt.Println(err)
		return
	}
	for _, change := range result.Changes {
		fmt.Println(change.Kind, change.Name, change.Change)
	}
}

// A watch yields the existing resources, and then each change, until its context ends or the connection fails.
func ExampleClient_Watch() {
	mesh, err := client.New(client.Config{Address: "unix:///path/to/admin.sock"})
	if err != nil {
		fmt.Println(err)
		return
	}
	for event, err := range mesh.Watch(context.Background(), client.KindService, client.Selection{Namespace: "shop"}) {
		if err != nil {
			fmt.Println(err)
			return
		}
		if event.Type == client.EventPut || event.Type == client.EventDelete {
			fmt.Println(event.Type, event.Item.Name)
		}
	}
}

func ExampleRef() {
	ref := client.Ref{Kind: client.KindService, Parts: []string{"shop", "cart"}}
	fmt.Println(ref.Name())
	fmt.Println(ref.Path())
	// Output:
	// shop/cart
	// /v1/services/shop/cart
}
