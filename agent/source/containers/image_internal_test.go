package containers

import (
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
)

// inspectedWithImage defines a container from the settings of its image and its operator. Those that start with "env "
// are variables, and the others are labels. If image is nil, the engine refuses to inspect it.
func inspectedWithImage(t *testing.T, image, own []string, earlier source.State) *container {
	t.Helper()

	c := &container{}
	c.ID, c.Image, c.group.Container, c.State.Status = "abc123", "sha256:01", "box", "running"
	c.Config.ExposedPorts = map[string]struct{}{"80/tcp": {}}

	merge := func(settings []string) (config imageConfig) {
		config.Labels = map[string]string{}

		for _, setting := range settings {
			if pair, isVariable := strings.CutPrefix(setting, "env "); isVariable {
				config.Env = append(config.Env, pair)
			} else {
				key, value, _ := strings.Cut(setting, "=")
				config.Labels[key] = value
			}
		}

		return config
	}
	merged := merge(slices.Concat(image, own))
	c.Config.Labels, c.Config.Env = merged.Labels, merged.Env

	engine := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if image == nil || r.URL.Path != "/images/sha256:01/json" {
			w.WriteHeader(http.StatusForbidden)
			return
		}

		_ = json.NewEncoder(w).Encode(map[string]any{"Config": merge(image)})
	}))
	defer engine.Close()

	w := &Watcher{cfg: Config{Registrator: true, Traefik: true}, earlier: func(string) source.State { return earlier }}
	w.images = map[string]*imageConfig{}
	w.define(t.Context(), source.API{URL: engine.URL, Transport: &http.Transport{DisableKeepAlives: true}}, c)

	return c
}

func describeServices(c *container) string {
	var words []string

	for _, s := range c.services {
		d := s.Definition
		words = append(words, fmt.Sprintf("%s:%d", d.Ref().Short(), d.Port))

		for _, u := range d.Upstreams {
			words = append(words, "calls "+u.Service)
		}

		if d.Protect {
			words = append(words, "protected")
		}
	}

	if len(c.problems) > 0 {
		words = append(words, "problem")
	}

	return strings.Join(words, " ")
}

func TestInheritedLabelsDoNotCount(t *testing.T) {
	t.Parallel()

	const (
		billing = "mesh.service=billing, mesh.port=80"
		compose = "com.docker.compose.service=api"
	)

	for _, tt := range []struct{ name, image, own, want string }{
		{"only the image", billing, "other=x", "problem"},
		{"only the operator", "other=x", billing, "billing:80"},
		{"overridden", billing, "mesh.service=web, mesh.port=81", "web:81"},
		{"added upstream", "mesh.upstream.db=5432", billing, "billing:80 problem"},
		{"name may be repeated", billing, "mesh.port=81", "problem"},
		{"namespace may be repeated", "mesh.namespace=bank", billing, "problem"},
		{"trusted", billing, "meshd.image_labels=true", "billing:80"},
		{"trusted by itself", billing + ", meshd.image_labels=true", "other=x", "problem"},
		{"ignored", billing, "meshd.image_labels=false, mesh.port=81", "box:81"},
		{"turned off", billing, "mesh.enable=false", ""},
		{"excluded by the image", "mesh.enable=false", billing, ""},
		{"protected by the image", "mesh.protect=true", billing, "billing:80 protected"},
		{"Registrator's label", "SERVICE_NAME=billing", "other=x", "problem"},
		{"Registrator's variable", "env SERVICE_NAME=billing", "env OTHER=x", "problem"},
		{"own variable", "env OTHER=x", "env SERVICE_NAME=web", "web:80"},
		{"Traefik", "traefik.http.services.billing.loadbalancer.server.port=80", "other=x", "problem"},
		{"built by Compose", compose, "mesh.port=80", "box:80 problem"},
		{"run by Compose", compose, "mesh.port=80, com.docker.compose.oneoff=False", "api:80"},
	} {
		c := inspectedWithImage(t, strings.Split(tt.image, ", "), strings.Split(tt.own, ", "), source.State{})
		if got := describeServices(c); got != tt.want {
			t.Errorf("%s: got %q, want %q: %q", tt.name, got, tt.want, c.problems)
		}
	}
}

func TestWorkloadsSelectOnlyOwnLabels(t *testing.T) {
	t.Parallel()

	c := inspectedWithImage(t, []string{"app=billing"}, []string{"team=a"}, source.State{})
	if want := map[string]string{"team": "a"}; !maps.Equal(c.group.Labels, want) {
		t.Errorf("labels = %v, want %v", c.group.Labels, want)
	}
}

func TestImageThatARebuildDropped(t *testing.T) {
	t.Parallel()

	w := &Watcher{images: map[string]*imageConfig{}}

	// start starts a container whose tag now names an image with the given manifest.
	start := func(manifest string) string {
		engine := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			switch r.URL.RequestURI() {
			case "/containers/abc123/json":
				_, _ = fmt.Fprint(w, `{"Config": {"Image": "shop-web"}, "ImageManifestDescriptor": {"digest": "sha256:same"}}`)
			case "/images/shop-web/json?manifests=1":
				_, _ = fmt.Fprintf(w, `{"Config": {"Labels": {"mesh.upstream.db": "5432"}}, "Manifests": [{"ID": %q}]}`, manifest)
			default:
				w.WriteHeader(http.StatusNotFound)
			}
		}))
		defer engine.Close()

		c := &container{}
		c.ID, c.Image, c.group.Container = "abc123", "sha256:01", "box"
		c.Config.Labels = map[string]string{"mesh.service": "web", "mesh.port": "80", "mesh.upstream.db": "5432"}
		w.define(t.Context(), source.API{URL: engine.URL + "/v1.41", Transport: &http.Transport{DisableKeepAlives: true}}, c)

		return describeServices(c)
	}

	for _, step := range []struct{ name, manifest, want string }{
		{"other content", "sha256:other", "problem"},
		{"the same content", "sha256:same", "web:80 problem"},
		{"a restart after the next rebuild", "sha256:other", "web:80 problem"},
	} {
		if got := start(step.manifest); got != step.want {
			t.Errorf("%s: got %q, want %q", step.name, got, step.want)
		}
	}
}

func TestUnreadableImage(t *testing.T) {
	t.Parallel()

	own := []string{"mesh.service=web", "mesh.port=80"}
	if got := describeServices(inspectedWithImage(t, nil, own, source.State{})); got != "problem" {
		t.Errorf("a new container: got %q, want only a problem", got)
	}

	earlier := source.State{Services: []source.Service{
		{Definition: catalog.Definition{Name: "web", Port: 80}, Cgroups: []string{":/docker/abc123"}},
	}}
	if got := describeServices(inspectedWithImage(t, nil, own, earlier)); got != "web:80" {
		t.Errorf("a container from before the restart: got %q, want its service", got)
	}
}
