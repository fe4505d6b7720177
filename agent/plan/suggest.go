package plan

import (
	"cmp"
	"strconv"

	"github.com/meshd/meshd/catalog"
)

type portQuery struct {
	records records
	number  string
}

// suggestPort returns a hint for a port that an upstream service doesn't have, or "". The servers send its instances only to allowed
// callers.
func (b *builder) suggestPort(r records, port string) string {
	numbered, _ := memo(b, "port with number", portQuery{r, port}, portWithNumber)

	return didYouMean(cmp.Or(numbered, nearestPort(b.specs(r).Service, port)))
}

// portWithNumber returns the name of the port that has a number on any instance, or "".
func portWithNumber(b *builder, query portQuery) string {
	for _, e := range b.view.roster(query.records).instances {
		for _, port := range e.Instance.Ports {
			if !port.Alias && strconv.Itoa(int(port.Port)) == query.number {
				return port.Name
			}
		}
	}

	return ""
}

func nearestPort(service catalog.Service, name string) string {
	var names []string
	for _, port := range service.Ports {
		names = append(names, port.Name)
	}

	return catalog.Closest(name, names)
}

func didYouMean(nearest string) string {
	if nearest == "" {
		return ""
	}

	return "; did you mean " + nearest + "?"
}
