package consulimport_test

import (
	"fmt"
	"slices"
	"testing"

	"github.com/meshd/meshd/catalog/traffic"
)

func TestRetriedServicesGetTheLargestBudget(t *testing.T) {
	t.Parallel()

	const (
		http     = `{"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}}`
		retries  = `"NumRetries": 2, "RetryOnStatusCodes": [503]`
		failover = `{"Kind": "service-resolver", "Name": "stock", "Failover": {"*": {"Service": "spare"}}}`
		splitter = `{"Kind": "service-splitter", "Name": "shop", "Splits": [{"Weight": 70}, {"Weight": 30, "Service": "stock"}]}`
	)

	router := func(destination string) string {
		return fmt.Sprintf(`{"Kind": "service-router", "Name": "shop", "Routes": [
			{"Match": {"HTTP": {"PathPrefix": "/cart"}}, "Destination": {"Service": "cart"}},
			{"Destination": {%s}}]}`, destination)
	}

	for name, row := range map[string]struct {
		config string
		want   []string
	}{
		"no retries":      {router(`"Service": "stock"`), nil},
		"own service":     {router(retries), []string{"shop"}},
		"another service": {router(retries + `, "Service": "stock"`), []string{"stock"}},
		"split":           {router(retries) + splitter, []string{"shop", "stock"}},
		"failover":        {router(retries+`, "Service": "stock"`) + failover, []string{"spare", "stock"}},
	} {
		var got []string

		for _, resource := range imported(t, "allow", http+row.config).Resources {
			if policy, ok := resource.Value.(traffic.ServicePolicy); ok && policy.RetryBudget.Percent == 100 {
				got = append(got, policy.Name)
			}
		}

		if slices.Sort(got); !slices.Equal(got, row.want) {
			t.Errorf("%s: the budget was raised for %v, want %v", name, got, row.want)
		}
	}
}
