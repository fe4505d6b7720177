package shop

// Demo lists the instances of the demo. The second version of recommendations gives the user two problems to investigate.
func Demo() []Spec {
	return []Spec{
		{Service: "storefront"},
		{Service: "catalog"},
		{Service: "inventory"},
		{Service: "recommendations"},
		{Service: "recommendations", Version: "v2", Unapproved: true, Fault: Fault{ErrorRate: 0.5}},
		{Service: "cart"},
		{Service: "checkout"},
		{Service: "payments"},
		{Service: "bank"},
		{Service: "store", Role: "primary"},
		{Service: "store", Role: "replica"},
	}
}

// DemoSplit keeps traffic on the flaky version, which the load balancer would otherwise avoid.
const DemoSplit = `
service_policy "recommendations" {
  subsets = { v1 = { version = "v1" }, v2 = { version = "v2" } }
}
route "recommendations" {
  rules = [{ to = [{ subset = "v1", weight = 70 }, { subset = "v2", weight = 30 }] }]
}
`
