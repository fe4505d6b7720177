package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
)

// writeManifests writes the input of the bulk commands. The directory "mesh" has the mesh's intentions, and more.hcl has a new one for each service.
func (w *world) writeManifests(context.Context) error {
	const intention = "intention \"default/%s\" \"default/%s\" {\n  action = \"allow\"\n  reason = \"it is called by design\"\n}\n"

	var err error
	for n := range perService + 1 {
		var text []byte
		for i := range w.services() {
			text = fmt.Appendf(text, intention, w.service(i), w.callee(i, n))
		}

		path := fmt.Sprintf("mesh/%d.hcl", n)
		if n == perService {
			path = "more.hcl"
		}
		err = errors.Join(err, writeFile(path, text))
	}

	return errors.Join(err, writeFile("one.hcl", fmt.Appendf(nil, intention, w.vars["stranger"], w.vars["svc"])))
}

// configEntries returns a step that writes Consul's config entries to the directory "consul": the intentions of every service, and
// optionally one router with a route to every fifth service.
func configEntries(router bool) action {
	return func(w *world, ctx context.Context) error {
		entries := []object{{"Kind": "proxy-defaults", "Name": "global", "Config": object{"protocol": "http"}}}

		for i := range w.services() {
			var sources []object
			for n := range perService {
				sources = append(sources, object{"Name": w.callee(i, n), "Action": "allow"})
			}
			entries = append(entries, object{"Kind": "service-intentions", "Name": w.service(i), "Sources": sources})
		}

		if router {
			var routes []object
			for i := range usualRoutes * w.Scale {
				match := object{"HTTP": object{"PathPrefix": "/" + w.service(i) + "/"}}
				routes = append(routes, object{"Match": match, "Destination": object{"Service": w.service(i)}})
			}
			entries = append(entries, object{"Kind": "service-router", "Name": "api", "Routes": routes})
		}

		if err := remove("consul").run(ctx, w); err != nil {
			return err
		}
		for i, entry := range entries {
			text, err := json.Marshal(entry)
			if err := errors.Join(err, writeFile(fmt.Sprintf("consul/%d.json", i), text)); err != nil {
				return err
			}
		}

		return nil
	}
}
