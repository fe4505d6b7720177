package attest

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/kube"
)

// Cluster is a kubernetes entry in server.hcl: a cluster whose pods may join.
type Cluster struct {
	// Name identifies the cluster in join rules.
	Name string `json:"name"`
	// JWKSURL is the location of the token signing keys, for API servers that don't publish them all, as on EKS.
	JWKSURL string `json:"jwks_url,omitempty"`
	kube.Connection
}

// Clusters lists the Kubernetes clusters configured on a server.
type Clusters []Cluster

// Validate adds any configuration errors to p. It does no I/O.
func (all Clusters) Validate(p *catalog.Problems) {
	for i, c := range all {
		at := fmt.Sprintf("kubernetes[%d]", i)
		p.Under(at+".name", catalog.CheckLabel(c.Name))
		if all[:i].index(c.Name) >= 0 {
			p.Add(at+".name", "duplicate name %q: rename one of the entries", c.Name)
		}
		p.Under(at, c.Connection.Validate())
		if c.JWKSURL != "" && !trustedURL(c.JWKSURL) {
			p.Add(at+".jwks_url", "%q: must be the https:// URL of the issuer's key set", c.JWKSURL)
		}
	}
}

func (all Clusters) index(name string) int {
	return slices.IndexFunc(all, func(c Cluster) bool { return c.Name == name })
}

// Kubernetes verifies a service account token. It also asks the cluster whether the pod is running, because the token alone stays valid until
// it expires.
func (c *Checker) Kubernetes(ctx context.Context, rule catalog.KubernetesProof, clusters Clusters, token string) (Verified, error) {
	i := clusters.index(rule.Cluster)
	if i < 0 {
		return Verified{}, fmt.Errorf("%w: this server's configuration has no kubernetes entry named %q", ErrIssuerUnavailable, rule.Cluster)
	}
	cluster := clusters[i]
	payload, err := c.payload(ctx, source{url: cluster.JWKSURL, cluster: cluster.Connection}, token)
	if err != nil {
		return Verified{}, err
	}
	v, err := c.read(catalog.JWTProof{Audience: rule.Audience, Issuer: rule.Issuer}, token, payload, maxLife)
	if err != nil {
		return Verified{}, err
	}
	of, ok := kube.BindingOf(payload)
	if !ok {
		return Verified{}, errors.New("the token is not bound to a pod: use a token from a projected volume")
	}
	pod, runs, err := cluster.Pod(ctx, of.Namespace, of.Pod.Name, of.Pod.UID)
	switch {
	case err != nil:
		return Verified{}, err
	case !runs:
		return Verified{}, fmt.Errorf("pod %s/%s (%s) is no longer running", of.Namespace, of.Pod.Name, of.Pod.UID)
	case pod.Metadata.DeletionTimestamp != "":
		return Verified{}, fmt.Errorf("pod %s/%s is terminating", of.Namespace, of.Pod.Name)
	case pod.Spec.ServiceAccountName != of.ServiceAccount.Name:
		return Verified{}, fmt.Errorf("the token belongs to service account %s, but the pod runs as %s", of.ServiceAccount.Name, pod.Spec.ServiceAccountName)
	}
	v.Claims = catalog.Claims{
		"namespace": {of.Namespace}, "service_account": {of.ServiceAccount.Name}, "pod_name": {of.Pod.Name}, "pod_uid": {of.Pod.UID}, "node_name": {pod.Spec.NodeName},
	}
	v.Namespace, v.Allocation = of.Namespace, of.Pod.Name+"/"+of.Pod.UID
	v.ID, v.Machine = "pod "+cluster.Name+"/"+of.Namespace+"/"+v.Allocation, true
	return v, nil
}

// Pod fetches a pod and reports whether it is running or may still run. A pod with a different UID only shares the name, as in a StatefulSet.
// Errors wrap ErrIssuerUnavailable.
func (c Cluster) Pod(ctx context.Context, namespace, name, uid string) (pod kube.Pod, runs bool, err error) {
	ctx, cancel := context.WithTimeout(ctx, fetchTimeout)
	defer cancel()
	switch err = c.Get(ctx, kube.Pods(namespace).Path()+"/"+name, &pod); {
	case kube.Absent(err, name):
		return pod, false, nil
	case err == nil && pod.Metadata.UID == "":
		err = errors.New("the response is not a pod")
	case err == nil:
		return pod, pod.Metadata.UID == uid && !pod.Ended(), nil
	}
	return pod, false, fmt.Errorf("%w: Kubernetes %s: %w", ErrIssuerUnavailable, c.Name, err)
}

// CheckCredentials returns a rejection.Error if the cluster doesn't authenticate the server. It doesn't test
// permissions, which can differ by namespace.
func (c Cluster) CheckCredentials(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, fetchTimeout)
	defer cancel()

	err := c.Get(ctx, "/api", new(struct{}))

	status, responded := errors.AsType[*kube.Status](err)
	if responded && (status.Code == http.StatusForbidden || status.Code == http.StatusNotFound) {
		return nil // authentication comes first
	}

	return c.Classify(err, "Kubernetes "+c.Name, "kubernetes", "read access to pods")
}
