package containers

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/url"
	"reflect"
	"slices"
	"strconv"
	"strings"

	"github.com/meshd/meshd/agent/source"
)

const (
	// imageLabels is the label by which an operator decides whether the image's labels count.
	imageLabels = "meshd.image_labels"
	// registratorPrefix starts Registrator's labels and environment variables.
	registratorPrefix = "SERVICE_"
	composePrefix     = "com.docker.compose."
)

// imageConfig is what containers inherit from an image. Engines merge it into a container's own configuration, so a
// setting with the image's value can't be attributed to the operator.
type imageConfig struct {
	Labels map[string]string
	Env    []string
}

// readImage sets c.image. known is the same container's image from an earlier inspection, or nil.
func (c *container) readImage(ctx context.Context, api source.API, known *imageConfig) error {
	if known != nil {
		c.image = known
		return nil
	}

	var image struct{ Config imageConfig }

	if c.Image != "" && (len(c.Config.Labels) > 0 || slices.ContainsFunc(c.Config.Env, isRegistrator)) {
		_, err := get(ctx, api, "/images/"+url.PathEscape(c.Image)+"/json", &image)
		if errors.Is(err, source.ErrNotFound) {
			if rebuilt, found := rebuiltImage(ctx, api, c.ID); found {
				image.Config, err = rebuilt, nil
			}
		}

		if err != nil {
			return err
		}
	}

	image.Config.Env = slices.DeleteFunc(image.Config.Env, func(pair string) bool { return !isRegistrator(pair) })
	c.image = &image.Config

	return nil
}

// rebuiltImage returns the image that a container's tag names now, if it has the same manifest as the container's. With Docker's containerd
// image store, rebuilding unchanged content gives the image a new ID and drops the old one, and Compose doesn't recreate its containers.
func rebuiltImage(ctx context.Context, api source.API, id string) (config imageConfig, found bool) {
	api.URL, _, _ = strings.Cut(api.URL, "/v1.") // the negotiated version is too old to have manifests

	var inspected struct {
		Config                  struct{ Image string }
		ImageManifestDescriptor struct{ Digest string }
	}

	_, err := get(ctx, api, "/containers/"+url.PathEscape(id)+"/json", &inspected)
	if err != nil || inspected.ImageManifestDescriptor.Digest == "" {
		return imageConfig{}, false
	}

	var image struct {
		Config    imageConfig
		Manifests []struct{ ID string }
	}

	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()

	_, err = api.Get(ctx, "/images/"+url.PathEscape(inspected.Config.Image)+"/json", url.Values{"manifests": {"1"}}, &image)

	return image.Config, err == nil && slices.Contains(image.Manifests, struct{ ID string }{inspected.ImageManifestDescriptor.Digest})
}

func isRegistrator(setting string) bool { return strings.HasPrefix(setting, registratorPrefix) }

func (c *container) inherits(label string) bool {
	value, inImage := c.image.Labels[label]
	return inImage && c.Config.Labels[label] == value
}

// excludes reports whether a setting can only keep a container out of the mesh, so that an image may have it.
func excludes(key, value string) bool {
	on, _ := strconv.ParseBool(value)

	switch {
	case key == source.Prefix+"enable", strings.EqualFold(key, "traefik.enable"):
		return !on
	default:
		return key == nomadAllocation || isRegistrator(key) && strings.HasSuffix(key, "_IGNORE")
	}
}

// dropInherited removes the labels and variables that came from the image, because its author must not choose a
// service's identity. It reports whether the rest may define services.
func (c *container) dropInherited(cfg Config) bool {
	if c.image == nil {
		return true
	}

	trusted, err := strconv.ParseBool(c.Config.Labels[imageLabels])
	decided := err == nil && !c.inherits(imageLabels)

	if decided && trusted {
		return true
	}

	before, nameBefore := c.labels(cfg), c.defaultName()
	protects := c.Config.Labels[source.Prefix+"protect"]
	c.Config.Labels, c.Config.Env = c.ownLabels(), c.ownVariables()

	// Ignoring this label would open the port.
	if on, _ := strconv.ParseBool(protects); on && len(c.labels(cfg)) > 0 {
		c.Config.Labels[source.Prefix+"protect"] = protects
	}

	after := c.labels(cfg)
	renamed := len(after) > 0 && after[0]["service"] == "" && c.defaultName() != nameBefore // by losing Compose's label

	if decided || reflect.DeepEqual(before, after) && !renamed {
		return true
	}

	// The operator may have repeated the image's value, and a default would then be another service's identity.
	ambiguous := len(before) > 0 && len(after) > 0 &&
		(before[0]["service"] != after[0]["service"] || before[0]["namespace"] != after[0]["namespace"])

	effect := "labels that it inherited from its image are ignored"
	if ambiguous {
		effect = "it is not registered, because its service name or namespace may come from its image"
	}

	c.problems = append(c.problems, fmt.Sprintf("container %s: %s: set its label meshd.image_labels to true to use the image's labels, or to false to ignore them",
		c.group.Container, effect))

	return !ambiguous
}

func (c *container) ownLabels() map[string]string {
	// Compose writes its service name into the images that it builds, and again into their containers.
	byCompose := slices.ContainsFunc(slices.Collect(maps.Keys(c.Config.Labels)), func(key string) bool {
		return strings.HasPrefix(key, composePrefix) && !c.inherits(key)
	})

	own := map[string]string{}

	for key, value := range c.Config.Labels {
		if !c.inherits(key) || excludes(key, value) || byCompose && strings.HasPrefix(key, composePrefix) {
			own[key] = value
		}
	}

	return own
}

func (c *container) ownVariables() []string {
	return slices.DeleteFunc(slices.Clone(c.Config.Env), func(pair string) bool {
		key, value, _ := strings.Cut(pair, "=")
		return slices.Contains(c.image.Env, pair) && !excludes(key, value)
	})
}

// defineWithoutImage is like define if the image can't be read, so that no label is known to be the operator's. The
// container keeps what the previous process made of its labels, which is in earlier.
func (c *container) defineWithoutImage(cfg Config, earlier *container, cause error) {
	if len(c.labels(cfg)) > 0 && len(earlier.services) == 0 {
		c.problems = append(c.problems, fmt.Sprintf(
			"container %s: it is not registered, because its image cannot be inspected for inherited labels: %v", c.group.Container, cause))
	}

	c.Config.Env, c.group.Labels = nil, earlier.group.Labels

	if c.lost != nil {
		return
	}

	for _, was := range earlier.services {
		s := c.baseService()
		s.Definition = was.Definition

		own := source.LabelsOf(c.Config.Labels)
		if drain, _ := strconv.ParseBool(own["drain"]); drain {
			s.Drain = true
		}

		if own.Off("check.platform") {
			s.Checks = nil
		}

		c.services = append(c.services, s)
	}
}
