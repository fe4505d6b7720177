package attesttest

import (
	"crypto/rsa"
	"io"
	"net/http"
	"net/url"
	"sync"
	"time"

	"github.com/meshd/meshd/catalog"
)

// The owners of the fake instances.
const (
	account      = "123456789012"
	project      = "shop-prod"
	subscription = "0f5c2d1e-7a41-4c8b-9e63-2b8d5a7c1f90"
)

// Clouds fakes the signers and metadata services of three cloud providers.
type Clouds struct{ AWS, GCP, Azure, AzureCA Signer }

// cloudKeys are generated once, because RSA key generation is slow.
var cloudKeys = sync.OnceValue(func() [4]*rsa.PrivateKey {
	return [...]*rsa.PrivateKey{generateKey(), generateKey(), generateKey(), generateKey()}
})

// NewClouds returns clouds with new certificates. All calls share the same keys, so use
// [NewSigner] for an untrusted signer.
func NewClouds() Clouds {
	keys := cloudKeys()
	azureCA := signerWithKey(keys[0], "Azure stand-in", nil)

	return Clouds{
		AWS:     signerWithKey(keys[1], "AWS stand-in", nil),
		GCP:     signerWithKey(keys[2], "GCP stand-in", nil),
		Azure:   signerWithKey(keys[3], "westeurope.metadata.azure.com", &azureCA),
		AzureCA: azureCA,
	}
}

// Rule returns a join rule, named after cloud, that admits an instance as the node CLOUD-ID.
func (c Clouds) Rule(cloud string) catalog.JoinRule {
	r := catalog.JoinRule{Name: cloud, Node: cloud + "-{instance_id}"}
	switch cloud {
	case "aws":
		r.AWS = &catalog.AWSProof{Accounts: []string{account}, CAPEM: c.AWS.PEM(), MaxAge: catalog.Duration(time.Hour)}
	case "gcp":
		r.GCP = &catalog.GCPProof{Projects: []string{project}, JWKS: c.GCP.JWKS()}
	default:
		r.Azure = &catalog.AzureProof{Subscriptions: []string{subscription}, CAPEM: c.AzureCA.PEM()}
	}
	return r
}

// AWSClaims returns the claims of an instance launched at the given time.
func AWSClaims(instance string, at time.Time) Claims {
	return Claims{
		"accountId": account, "instanceId": instance, "region": "eu-west-1", "availabilityZone": "eu-west-1a", "privateIp": "10.0.0.5",
		"imageId": "ami-1", "instanceType": "t3.micro", "kernelId": nil, "pendingTime": at.UTC().Format(time.RFC3339),
	}
}

// GCPClaims returns the claims of a full-format identity token.
func GCPClaims(instance, audience string, at time.Time) Claims {
	return Claims{
		"iss": "https://accounts.google.com", "aud": audience, "iat": at.Unix(), "exp": at.Add(time.Hour).Unix(), "email": "web@example.com",
		"google": Claims{"compute_engine": Claims{"project_id": project, "instance_id": instance, "instance_name": "vm-a", "zone": "europe-west1-b"}},
	}
}

// AzureClaims returns the claims of an attested document.
func AzureClaims(instance, nonce string, at time.Time) Claims {
	text := func(t time.Time) string { return t.UTC().Format("01/02/06 15:04:05") + " -0000" }
	return Claims{
		"subscriptionId": subscription, "vmId": instance, "nonce": nonce, "sku": "12-gen2",
		"timeStamp": Claims{"createdOn": text(at), "expiresOn": text(at.Add(6 * time.Hour))},
	}
}

// Metadata returns a handler that imitates an instance's metadata services, and requires the same headers.
func (c Clouds) Metadata(instance string) http.Handler {
	mux, started := http.NewServeMux(), time.Now()
	route := func(pattern, header, value string, answer func(url.Values) string) {
		mux.HandleFunc(pattern, func(w http.ResponseWriter, r *http.Request) {
			if r.Header.Get(header) != value {
				w.WriteHeader(http.StatusUnauthorized)
				return
			}
			_, _ = io.WriteString(w, answer(r.URL.Query()))
		})
	}
	route("PUT /latest/api/token", "X-aws-ec2-metadata-token-ttl-seconds", "60", func(url.Values) string { return "session" })
	route("GET /latest/dynamic/instance-identity/rsa2048", "X-aws-ec2-metadata-token", "session", func(url.Values) string {
		text := c.AWS.PKCS7(AWSClaims(instance, started))
		return text[:76] + "\n" + text[76:] // AWS breaks the lines
	})
	route("GET /computeMetadata/v1/instance/service-accounts/default/identity", "Metadata-Flavor", "Google", func(q url.Values) string {
		claims := GCPClaims(instance, q.Get("audience"), time.Now())
		if q.Get("format") != "full" {
			delete(claims, "google")
		}
		return c.GCP.JWT(claims)
	})
	route("GET /metadata/attested/document", "Metadata", "true", func(q url.Values) string {
		return `{"encoding":"pkcs7","signature":"` + c.Azure.PKCS7(AzureClaims(instance, q.Get("nonce"), time.Now())) + `"}`
	})
	return mux
}
