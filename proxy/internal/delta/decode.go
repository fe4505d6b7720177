package delta

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
)

// Decode decodes and validates the plan that follows p, which must be zero or a result of Decode. The parts are untrusted, as in
// proxy.Assemble.
func (p Plan) Decode(parts Parts) (Plan, Change, error) {
	config, d, ok := p.decodeChanges(parts)
	if !ok {
		var err error
		if config, err = proxy.Assemble(parts.All()); err != nil {
			return Plan{}, Change{}, err
		}

		d = compare(&p.Config, &config)
		d.kinds[proxy.PartPlan] = true
	}

	if err := d.validate(&p.Config, &config); err != nil {
		return Plan{}, Change{}, fmt.Errorf("proxy configuration %s: %w", config.Position, err)
	}

	if p.Parts.head.Hash == "" {
		return Plan{config, parts}, Change{}, nil
	}

	return Plan{config, parts}, d.classify(&p.Config, &config), nil
}

// decodeChanges decodes only the parts that differ. It returns false if any is irregular, and leaves the verdict to proxy.Assemble.
func (p Plan) decodeChanges(parts Parts) (config proxy.Config, d *difference, ok bool) {
	put, drop := p.Parts.Diff(parts)
	d = &difference{dropped: drop, kinds: map[proxy.PartKind]bool{}}

	for _, key := range drop {
		if at, ok := findEntry(p.Parts.entries, key); ok {
			d.kinds[p.Parts.entries[at].Kind] = true
		}
	}

	var others []proxy.Part

	clusters := make([]proxy.Cluster, 0, len(put))
	endpoints := endpointLists{}

	for _, part := range put {
		switch {
		case part.Key() == headKey:
			continue
		case part.Kind == proxy.PartCluster:
			cluster, ok := endpoints.decodeCluster(part)
			if !ok {
				return config, nil, false
			}

			clusters = append(clusters, cluster)
		default:
			others = append(others, part)
		}

		d.kinds[part.Kind] = true
	}

	position, advances := p.Parts.Advances(parts)
	config = p.Config
	config.Position = position
	d.settings = position.Generation != p.Config.Position.Generation

	if !advances || len(others)+len(drop) > 0 {
		policies, err := policiesChangedByHead(p.Parts.head, parts.head)
		if err != nil {
			return config, nil, false
		}

		if len(policies) > 0 {
			d.kinds[proxy.PartPolicy] = true
		}

		if config, err = proxy.Assemble(withSettings(others, parts, policies)); err != nil {
			return config, nil, false
		}

		d.settings = !sameSettings(p.Config, config)

		for _, list := range lists {
			list.assign(&d.changed, &config)
		}
	}

	d.changed.Clusters = clusters

	for _, list := range lists {
		list.merge(&config, &p.Config, d)
	}

	return config, d, true
}

// policiesChangedByHead compares the members of two heads that proxy.Assemble copies into policies. It returns the part names of
// the policies for which they differ.
func policiesChangedByHead(a, b proxy.Part) (map[string]bool, error) {
	type byService = map[catalog.Name]json.RawMessage

	var before, after struct {
		Callees   byService `json:"callees"`
		Observing byService `json:"observing"`
	}

	if err := errors.Join(json.Unmarshal(a.JSON, &before), json.Unmarshal(b.JSON, &after)); err != nil {
		return nil, err
	}

	changed := map[string]bool{}

	for _, pair := range [][2]byService{{before.Callees, after.Callees}, {before.Observing, after.Observing}} {
		for _, side := range pair {
			for service := range side {
				if !bytes.Equal(pair[0][service], pair[1][service]) {
					changed[service.String()] = true
				}
			}
		}
	}

	return changed, nil
}

// withSettings adds the parts that aren't list entries to changed, and the named policies.
func withSettings(changed []proxy.Part, all Parts, policies map[string]bool) []proxy.Part {
	required := func(part proxy.Part) bool {
		return !isListed(part.Kind) || part.Kind == proxy.PartPolicy && policies[part.Name]
	}
	parts := append(slices.DeleteFunc(changed, required), all.head)

	for _, e := range all.entries {
		if required(e.Part) {
			parts = append(parts, e.Part)
		}
	}

	return parts
}

// endpointLists maps JSON to its decoded form, so that clusters with the same endpoints share them.
type endpointLists map[string][]proxy.Endpoint

func (l endpointLists) decodeCluster(part proxy.Part) (cluster proxy.Cluster, ok bool) {
	if part.Hash != proxy.HashPart(part.Kind, part.Name, part.JSON) {
		return cluster, false
	}

	data, encoded, after := cutMember(part.JSON, endpointsMember)
	if encoded != nil {
		data = slices.Concat(data, []byte("null"), after)
	}

	if err := json.Unmarshal(data, &cluster); err != nil || cluster.Name != part.Name || cluster.Endpoints != nil {
		return cluster, false
	}

	cluster.Endpoints = l[string(encoded)]
	if cluster.Endpoints == nil && encoded != nil {
		if err := json.Unmarshal(encoded, &cluster.Endpoints); err != nil {
			return cluster, false
		}

		cluster.Endpoints = slices.Clip(cluster.Endpoints)
		l[string(encoded)] = cluster.Endpoints
	}

	return cluster, true
}
