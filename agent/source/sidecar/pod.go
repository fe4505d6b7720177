// Package sidecar provides the single service of an agent that runs alongside its application in a
// Kubernetes pod or an ECS task. The agent and the application share a network namespace, and the node
// exists only as long as they do.
package sidecar

import (
	"context"
	"encoding/base64"
	"fmt"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/internal/credential"
	"github.com/meshd/meshd/internal/inputfile"
	"github.com/meshd/meshd/internal/platform/kube"
)

// pollInterval is how often the platform's metadata is read. Neither Kubernetes nor ECS sends change notifications.
const pollInterval = 500 * time.Millisecond

// Pod is the Kubernetes pod that this process runs in. It implements source.Source without calling any
// API, because the kubelet writes everything it needs to a projected volume.
type Pod struct {
	source.Latest
	dir string
	of  kube.Binding
}

// OpenPod reads the "token" and "annotations" files in dir. It fails if the annotations are invalid, so that the application
// doesn't start without its upstreams.
func OpenPod(dir string) (*Pod, error) {
	p := &Pod{dir: dir}
	token, err := credential.ReadFile(p.TokenFile())
	if err != nil {
		return nil, fmt.Errorf("read the pod's token: %w; mount the projected volume described in docs/guide/kubernetes.md", err)
	}
	// The servers verify the signature. Here the claims are used only for names.
	_, rest, _ := strings.Cut(string(token), ".")
	payload, _, _ := strings.Cut(rest, ".")
	claims, _ := base64.RawURLEncoding.DecodeString(payload)
	var ok bool
	if p.of, ok = kube.BindingOf(claims); !ok {
		return nil, fmt.Errorf("%s is not a pod-bound token: it must be a serviceAccountToken in a projected volume", p.TokenFile())
	}
	state, err := p.read()
	if err != nil {
		return nil, err
	}
	p.Publish(state)
	return p, nil
}

// UID returns the pod's UID, which, unlike its name, is never reused.
func (p *Pod) UID() string { return p.of.Pod.UID }

// TokenFile returns the path of the token that the pod presents to join. The kubelet renews it.
func (p *Pod) TokenFile() string { return filepath.Join(p.dir, "token") }

// Name implements source.Source.
func (*Pod) Name() string { return "pod" }

// Run implements source.Source. If the annotations become invalid, the service keeps its previous definition.
func (p *Pod) Run(ctx context.Context) error {
	return changes.Every(pollInterval, func(context.Context) {
		state, err := p.read()
		if err != nil {
			state = source.State{Services: p.State().Services, Problems: []string{err.Error() + "; the previous annotations remain in effect"}}
		}
		p.Publish(state)
	})(ctx)
}

// maxAnnotations fits the 256 KiB that Kubernetes allows, even if every byte is escaped.
const maxAnnotations = 2 << 20

func (p *Pod) read() (source.State, error) {
	file := filepath.Join(p.dir, "annotations")
	limit := inputfile.Limit{Bytes: maxAnnotations, Advice: "check that it is the right file"}
	data, err := limit.ReadFile(file)
	if err != nil {
		return source.State{}, fmt.Errorf("read the pod's annotations: %w; the projected volume must include metadata.annotations from the downward API", err)
	}
	annotations := map[string]string{}
	for line := range strings.Lines(string(data)) {
		key, quoted, _ := strings.Cut(strings.TrimSpace(line), "=")
		if annotations[key], err = strconv.Unquote(quoted); err != nil && key != "" {
			return source.State{}, fmt.Errorf("%s: invalid line for %.63q: expected KEY=\"VALUE\", as written by the downward API", file, key)
		}
	}
	name := p.of.Pod.Name
	return stateOf(source.AnnotationsOf(annotations), source.Service{
		Origin:     "pod " + p.of.Namespace + "/" + name,
		Definition: catalog.Definition{Namespace: p.of.Namespace, Name: p.of.ServiceAccount.Name, ID: name[max(0, len(name)-128):]},
	})
}

// stateOf applies labels to the service derived from the platform's metadata. Adding the sidecar opts in to the mesh, so no
// enable label is needed.
func stateOf(labels source.Labels, s source.Service) (source.State, error) {
	if labels.Off("enable") {
		return source.State{}, nil
	}
	s, err := labels.Apply(s, nil)
	if err != nil {
		return source.State{}, err
	}
	return source.State{Services: []source.Service{s}}, nil
}
