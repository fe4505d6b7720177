package intentions_test

import (
	"fmt"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
)

// The most specific intention decides. A call that no intention matches is denied.
func ExamplePolicy_Decide() {
	const trustDomain = "mesh.example.com"
	api := catalog.Name{Namespace: "shop", Name: "api"}
	policy, err := intentions.Compile(trustDomain, api, []intentions.Intention{
		{Source: "shop/*", Destination: "shop/api", Action: intentions.Allow},
		{Source: "shop/batch", Destination: "shop/api", Action: intentions.Deny},
	})
	if err != nil {
		fmt.Println(err)
		return
	}
	for _, caller := range []catalog.Name{{Namespace: "shop", Name: "web"}, {Namespace: "shop", Name: "batch"}, {Namespace: "blog", Name: "web"}} {
		decision := policy.Decide(intentions.Request{
			Source: spiffe.Service(trustDomain, caller.Namespace, caller.Name), Destination: api, Port: catalog.DefaultPort, Now: time.Now(),
		})
		fmt.Println(caller, decision.Allowed)
	}
	// Output:
	// shop/web true
	// shop/batch false
	// blog/web false
}
