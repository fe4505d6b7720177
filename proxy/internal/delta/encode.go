package delta

import (
	"slices"

	"github.com/meshd/meshd/proxy"
)

// Plan is a valid plan in both of its forms. The zero value precedes the first plan.
type Plan struct {
	Config proxy.Config
	Parts  Parts
}

// Encode validates and encodes the plan that follows p.
func (p Plan) Encode(config proxy.Config) (Plan, error) {
	d := compare(&p.Config, &config)
	if err := d.validate(&p.Config, &config); err != nil {
		return Plan{}, err
	}

	if d.duplicates {
		_, err := proxy.Split(config) // it names them
		return Plan{}, err
	}

	put, err := encodeEntries(d.changed)
	if err != nil {
		return Plan{}, err
	}

	if !d.settings && !d.kinds[proxy.PartPolicy] && p.Parts.head.Hash != "" {
		return Plan{config, p.Parts.At(config.Position).With(put, d.dropped)}, nil
	}

	settings, err := encodeSettings(config)
	if err != nil {
		return Plan{}, err
	}

	for _, e := range p.Parts.entries {
		if !isListed(e.Kind) {
			d.dropped = append(d.dropped, e.key)
		}
	}

	return Plan{config, p.Parts.With(append(put, settings...), d.dropped)}, nil
}

// encodeEntries returns the parts of a plan's list entries. It encodes a shared endpoint list only once.
func encodeEntries(config proxy.Config) ([]proxy.Part, error) {
	owners := map[sliceID[proxy.Endpoint]]string{}
	borrowsFrom := map[string]string{}
	config.Clusters = slices.Clone(config.Clusters)

	for i := range config.Clusters {
		cluster := &config.Clusters[i]
		id := identify(cluster.Endpoints)

		if owner, ok := owners[id]; ok {
			borrowsFrom[cluster.Name] = owner
			cluster.Endpoints = cluster.Endpoints[:1] // a placeholder
		} else if id.length > 1 {
			owners[id] = cluster.Name
		}
	}

	parts, err := proxy.Split(config)
	if err != nil {
		return nil, err
	}

	endpoints := map[string][]byte{}

	for _, part := range parts {
		if part.Kind == proxy.PartCluster {
			_, endpoints[part.Name], _ = cutMember(part.JSON, endpointsMember)
		}
	}

	for i, part := range parts {
		if owner, ok := borrowsFrom[part.Name]; ok && part.Kind == proxy.PartCluster {
			before, _, after := cutMember(part.JSON, endpointsMember)
			parts[i] = newPart(part.Kind, part.Name, before, endpoints[owner], after)
		}
	}

	return slices.DeleteFunc(parts, func(part proxy.Part) bool { return !isListed(part.Kind) }), nil
}

// encodeSettings returns the parts that aren't list entries.
func encodeSettings(config proxy.Config) ([]proxy.Part, error) {
	policies := config.Policies

	for _, list := range lists {
		list.assign(&config, &proxy.Config{})
	}

	// Split moves some fields of policies into the head. Where it puts Observed and Facts depends on the intentions.
	for _, policy := range policies {
		switch {
		case len(policy.Observed) > 0 || !policy.Facts.IsZero():
			config.Policies = append(config.Policies, policy)
		case len(policy.Traffic) > 0:
			config.Policies = append(config.Policies, proxy.Policy{Service: policy.Service, Traffic: policy.Traffic})
		}
	}

	parts, err := proxy.Split(config)

	return slices.DeleteFunc(parts, func(part proxy.Part) bool { return isListed(part.Kind) }), err
}
