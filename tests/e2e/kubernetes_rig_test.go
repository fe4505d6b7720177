//go:build integration

package e2e_test

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"go.yaml.in/yaml/v3"

	"github.com/meshd/meshd/internal/platform/kube"
	"github.com/meshd/meshd/internal/platform/kube/kubetest"
	"github.com/meshd/meshd/server/attest/attesttest"
	"github.com/meshd/meshd/tests/repo/docs"
	"github.com/meshd/meshd/tests/testutil/check"
)

const kubernetesGuide = "../../docs/guide/kubernetes"

// controlPlane is that of a Kubernetes cluster: a stand-in, or the real one. Neither has a kubelet.
type controlPlane interface {
	// reach returns the way from a host to the API, as an account of the namespace meshd.
	reach(h *host, account string) kube.Connection
	// create makes a pod, and returns its UID and its token for the mesh.
	create(d deployment, name string) (uid, token string)
	// terminate deletes a pod of the namespace shop with a grace period, and remove ends that.
	terminate(name string)
	remove(name string)
	// stock sets the one endpoint of the service shop/stock, which asks to be imported.
	stock(address string, ready bool)
	// away calls a function while the API doesn't answer.
	away(during func())
}

// deployment is what the tests need of a manifest of the guide.
type deployment struct {
	Kind     string
	Metadata struct{ Namespace string }
	Data     map[string]string // of the ConfigMap before it
	Spec     struct {
		Template struct {
			Metadata struct{ Annotations map[string]string }
			Spec     struct {
				ServiceAccountName         string
				InitContainers, Containers []struct {
					Args                        []string
					StartupProbe, LivenessProbe struct{ Exec struct{ Command []string } }
					ReadinessProbe              struct {
						HTTPGet struct {
							Path string
							Port int
						}
					}
				}
			}
		}
	}
	template json.RawMessage
}

func readDeployment(t *testing.T, file string) (d deployment) {
	t.Helper()
	for documents := yaml.NewDecoder(strings.NewReader(readFile(t, filepath.Join(kubernetesGuide, file)))); d.Kind != "Deployment"; {
		var document any
		var raw struct {
			Spec struct{ Template json.RawMessage }
		}
		err := documents.Decode(&document)
		text, _ := json.Marshal(document)
		if err = errors.Join(err, json.Unmarshal(text, &d), json.Unmarshal(text, &raw)); err != nil {
			t.Fatal(err)
		}
		d.template = raw.Spec.Template
	}
	return d
}

// applyGuide applies the join rules in one platform's section of the guide.
func (c *cluster) applyGuide(heading string) {
	c.t.Helper()
	_, section, found := strings.Cut(readFile(c.t, kubernetesGuide+".md"), "\n## "+heading+"\n")
	if !found {
		c.t.Fatalf("the guide has no section %q", heading)
	}
	section, _, _ = strings.Cut(section, "\n## ")

	var blocks []string
	for _, snippet := range check.Must(docs.Snippets(kubernetesGuide+".md", section)) {
		if snippet.Lang == "hcl" && snippet.Name != "server.hcl" {
			blocks = append(blocks, snippet.Text)
		}
	}

	c.meshctl(0, "apply", "-f", c.server.Write(strings.Join(blocks, ""), 0o644, "rules.hcl"))
}

// startSidecar runs the arguments of a container in a guide. The folders of the image are
// those of the host.
func (c *cluster) startSidecar(h *host, args []string, config string, more ...string) *process {
	c.t.Helper()
	const folders = "data_dir = \"%[1]s/agent\"\nservices_dir = \"%[1]s/services.d\"\nsocket = \"%[1]s/agent.sock\"\n" +
		"join { token_file = \"%[1]s/join.token\" }\nproxy { socket = \"%[1]s/proxy.sock\" }\n"
	if err := os.MkdirAll(h.Path("services.d"), 0o755); err != nil {
		c.t.Fatal(err)
	}
	line := strings.ReplaceAll(strings.Join(args, " "), "10.0.0.11", c.server.Address)
	line = regexp.MustCompile(`sha256:\w+`).ReplaceAllString(line, c.fingerprint())
	more = append(more, "--config", h.Write(fmt.Sprintf(folders, h.Dir)+config, 0o644, "agent.hcl"))
	return h.Start("mesh", "meshd", append(strings.Fields(line), more...)...)
}

// passes runs the command of a probe until it succeeds.
func (h *host) passes(command []string) {
	h.T.Helper()
	check.Within(h.T, check.Timeout, fmt.Sprint(command), func() string {
		r := h.Run("meshd", append(command[1:len(command):len(command)], "--socket", h.Path("agent.sock"))...)
		if r.Code != 0 {
			return r.Stderr + tail(h.Path("mesh.log"), 10)
		}
		return ""
	})
}

// project writes the volume of a pod, as a kubelet would.
func project(h *host, d deployment, token string) (flag string) {
	var annotations []string
	for key, value := range d.Spec.Template.Metadata.Annotations {
		annotations = append(annotations, fmt.Sprintf("%s=%q", key, value))
	}
	h.Write(strings.Join(annotations, "\n"), 0o644, "volume", "annotations")
	return "--volume=" + filepath.Dir(h.Write(token, 0o600, "volume", "token"))
}

// kubernetesStandIn plays the API server and the controller of EndpointSlices.
type kubernetesStandIn struct {
	api    *kubetest.API
	signer attesttest.Signer
}

func newKubernetesStandIn(*cluster) controlPlane {
	signer := attesttest.NewSigner("Kubernetes stand-in", nil)
	return kubernetesStandIn{kubetest.New(signer.JWKS()), signer}
}

func (k kubernetesStandIn) reach(h *host, _ string) kube.Connection {
	to, stop, err := k.api.Serve(h.Listen("127.0.0.1:6443"), h.Dir)
	if h.T.Cleanup(stop); err != nil {
		h.T.Fatal(err)
	}
	return to
}

func (k kubernetesStandIn) create(d deployment, name string) (uid, token string) {
	namespace, account := d.Metadata.Namespace, d.Spec.Template.Spec.ServiceAccountName
	k.api.Put("pods/"+namespace+"/"+name, fmt.Sprintf(`{"metadata":{"uid":%q},"spec":{"serviceAccountName":%q}}`, name, account))
	return name, k.signer.JWT(attesttest.PodClaims(namespace, account, name, name, time.Now()))
}

func (k kubernetesStandIn) terminate(name string) {
	k.api.Put("pods/shop/"+name, fmt.Sprintf(`{"metadata":{"uid":%q,"deletionTimestamp":"2030-01-01T00:00:00Z"}}`, name))
}

func (k kubernetesStandIn) remove(name string) { k.api.Delete("pods/shop/" + name) }

func (k kubernetesStandIn) stock(address string, ready bool) {
	k.api.Put("services/shop/stock", `{"metadata":{"labels":{"mesh.enable":"true"}},"spec":{"ports":[{"port":80,"appProtocol":"http"}]}}`)
	k.api.Put("endpointslices/shop/stock-1", fmt.Sprintf(`{"metadata":{"labels":{"kubernetes.io/service-name":"stock"}},"addressType":"IPv4","ports":[{"port":8080}],`+
		`"endpoints":[{"addresses":[%q],"conditions":{"ready":%t},"targetRef":{"kind":"Pod","name":"stock-0"}}]}`, address, ready))
}

func (k kubernetesStandIn) away(during func()) {
	k.api.Refuse(func(*http.Request) int { return http.StatusServiceUnavailable })
	defer k.api.Refuse(nil)
	during()
}

// realKubernetes is etcd, kube-apiserver and kube-controller-manager on a host of their own.
type realKubernetes struct {
	*host

	programs   string
	apiServer  *process
	stockIsSet bool
}

func newRealKubernetes(c *cluster) controlPlane {
	k := &realKubernetes{host: c.net.host(c.t, "k8s"), programs: os.Getenv("KUBERNETES")}
	c.t.Cleanup(func() { _ = os.RemoveAll(k.Dir) }) // or the search for secrets would find the cluster's own keys
	if r := k.Run("openssl", "genrsa", "-out", "accounts.key", "2048"); r.Code != 0 {
		c.t.Fatal(r.Stderr)
	}
	k.Write("admin-of-the-test,admin,admin,system:masters\n", 0o600, "tokens.csv")
	k.Write(fmt.Sprintf(`{"apiVersion":"v1","kind":"Config","current-context":"t","contexts":[{"name":"t","context":{"cluster":"t","user":"t"}}],
"clusters":[{"name":"t","cluster":{"server":"https://%s:6443","certificate-authority":"apiserver.crt"}}],"users":[{"name":"t","user":{"token":"admin-of-the-test"}}]}`,
		k.Address), 0o600, "kubeconfig")
	k.Start("etcd", "etcd", "--data-dir", "etcd")
	k.startAPI()
	k.Start("controllers", filepath.Join(k.programs, "kube-controller-manager"), "--kubeconfig=kubeconfig", "--leader-elect=false", "--secure-port=0",
		"--controllers=endpointslice-controller,serviceaccount-token-controller", "--service-account-private-key-file=accounts.key", "--root-ca-file=apiserver.crt")
	k.kubectl("create", "namespace", "shop")
	k.kubectl("label", "namespace", "shop", "pod-security.kubernetes.io/enforce=restricted")
	for _, file := range []string{"servers.yaml", "web.yaml", "bridge.yaml"} {
		k.apply(readFile(c.t, filepath.Join(kubernetesGuide, file)))
	}
	k.apply(`{"apiVersion":"v1","kind":"Node","metadata":{"name":"n1"}}`)
	return k
}

func (k *realKubernetes) startAPI() {
	k.apiServer = k.Start("apiserver", filepath.Join(k.programs, "kube-apiserver"), "--etcd-servers=http://127.0.0.1:2379", "--cert-dir=.",
		"--bind-address="+k.Address, "--advertise-address="+k.Address, "--service-cluster-ip-range=10.96.0.0/16", "--authorization-mode=RBAC", "--token-auth-file=tokens.csv",
		"--service-account-issuer=https://kubernetes.default.svc", "--service-account-key-file=accounts.key", "--service-account-signing-key-file=accounts.key")
	check.Within(k.T, 3*time.Minute, "the API server is ready", func() string {
		if r := k.Run("curl", "-sSf", "-m", "10", "--cacert", "apiserver.crt", "-H", "Authorization: Bearer admin-of-the-test", "https://"+k.Address+":6443/readyz"); r.Code != 0 {
			return r.Stderr + tail(k.apiServer.Log, 5)
		}
		return ""
	})
}

func (k *realKubernetes) kubectl(args ...string) string {
	k.T.Helper()
	r := k.Run(filepath.Join(k.programs, "kubectl"), append([]string{"--kubeconfig=kubeconfig"}, args...)...)
	if r.Code != 0 {
		k.T.Fatalf("kubectl %v: %s", args, r.Stderr)
	}
	return strings.TrimSpace(r.Stdout)
}

func (k *realKubernetes) apply(manifest string) {
	k.T.Helper()
	k.kubectl("apply", "--validate=strict", "--warnings-as-errors", "-f", k.Write(manifest, 0o644, "manifest.yaml"))
}

func (k *realKubernetes) reach(h *host, account string) kube.Connection {
	token, roots := k.kubectl("-n", "meshd", "create", "token", account), readFile(k.T, k.Path("apiserver.crt"))
	if account == "servers" { // as in the guide
		check.Within(k.T, check.Timeout, "the secret has a token", func() string {
			if k.kubectl("-n", "meshd", "get", "secret", "servers", "-o", "jsonpath={.data.token}") == "" {
				return "the controllers say: " + tail(k.Path("controllers.log"), 5)
			}
			return ""
		})
		token = k.kubectl("-n", "meshd", "get", "secret", "servers", "-o", "go-template={{.data.token | base64decode}}")
		roots = k.kubectl("-n", "meshd", "get", "secret", "servers", "-o", `go-template={{index .data "ca.crt" | base64decode}}`)
	}
	return kube.Connection{Address: "https://" + k.Address + ":6443", TokenFile: h.Write(token, 0o600, "kubernetes.token"), CAFile: h.Write(roots, 0o644, "kubernetes-ca.pem")}
}

// create binds the pod to a node, for only then it gets a grace period.
func (k *realKubernetes) create(d deployment, name string) (uid, token string) {
	namespace := d.Metadata.Namespace
	pod := strings.NewReplacer(`{"metadata":{"annotations"`, fmt.Sprintf(`{"apiVersion":"v1","kind":"Pod","metadata":{"name":%q,"namespace":%q,"annotations"`, name, namespace),
		`"serviceAccountName"`, `"nodeName":"n1","serviceAccountName"`).Replace(string(d.template))
	k.apply(pod)
	return k.kubectl("-n", namespace, "get", "pod", name, "-o", "jsonpath={.metadata.uid}"),
		k.kubectl("-n", namespace, "create", "token", d.Spec.Template.Spec.ServiceAccountName, "--audience=mesh", "--duration=10m", "--bound-object-kind=Pod", "--bound-object-name="+name)
}

func (k *realKubernetes) terminate(name string) {
	k.kubectl("-n", "shop", "delete", "pod", name, "--wait=false")
}

func (k *realKubernetes) remove(name string) {
	k.kubectl("-n", "shop", "delete", "pod", name, "--grace-period=0", "--force")
}

// stock writes the status of a pod, as a kubelet would. The controller makes the slice.
func (k *realKubernetes) stock(address string, ready bool) {
	if !k.stockIsSet {
		k.stockIsSet = true
		d := readDeployment(k.T, "web.yaml")
		d.template = bytes.Replace(d.template, []byte(`"app":"web"`), []byte(`"app":"stock"`), 1)
		k.create(d, "stock-0")
		k.apply(`{"apiVersion":"v1","kind":"Service","metadata":{"name":"stock","namespace":"shop"},` +
			`"spec":{"selector":{"app":"stock"},"ports":[{"port":80,"targetPort":8080,"appProtocol":"http"}]}}`)
		k.kubectl("-n", "shop", "label", "service", "stock", "mesh.enable=true")
	}
	k.kubectl("-n", "shop", "patch", "pod", "stock-0", "--subresource=status", "--type=merge", "-p", fmt.Sprintf(
		`{"status":{"phase":"Running","podIP":%[1]q,"podIPs":[{"ip":%[1]q}],"conditions":[{"type":"Ready","status":%q}]}}`, address, map[bool]string{false: "False", true: "True"}[ready]))
}

func (k *realKubernetes) away(during func()) {
	k.apiServer.Kill(syscall.SIGKILL)
	during()
	k.startAPI()
}

// says is an application with one answer.
func says(text string) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { _, _ = io.WriteString(w, text) })
}
