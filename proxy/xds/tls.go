package xds

import (
	"encoding/pem"

	corepb "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	tlspb "github.com/envoyproxy/go-control-plane/envoy/extensions/transport_sockets/tls/v3"
	matcherpb "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/meshd/meshd/ca/spiffe"
)

// ALPN protocols used between proxies. Envoy neither offers nor accepts the variant with a receipt, so mesh-proxy falls back to these.
const (
	alpnHTTP1 = "http/1.1"
	alpnHTTP2 = "h2"
	alpnTCP   = "mesh-tcp"
)

// ingressSelector is the prefix of the ALPN protocol that an ingress gateway offers first. It selects a filter chain, and is never negotiated.
const ingressSelector = "mesh-ingress/"

// certificateProvider is the name of the certificate provider in a gRPC client's bootstrap.
const certificateProvider = "meshd"

func inline(data []byte) *corepb.DataSource {
	return &corepb.DataSource{Specifier: &corepb.DataSource_InlineString{InlineString: string(data)}}
}

func (t *translator) secret(s *tlspb.Secret) *tlspb.SdsSecretConfig {
	t.out.Resources.add(Secrets, s.GetName(), s)
	return &tlspb.SdsSecretConfig{Name: s.GetName(), SdsConfig: t.ads()}
}

// commonTLS returns the TLS context for an identity whose leaf certificate the host holds.
func (t *translator) commonTLS(own spiffe.ID, alpn []string) *tlspb.CommonTlsContext {
	leaf := t.leaves[own]
	der, err := leaf.KeyDER()
	t.check(err)
	key := t.secret(&tlspb.Secret{Name: own.String(), Type: &tlspb.Secret_TlsCertificate{TlsCertificate: &tlspb.TlsCertificate{
		CertificateChain: inline(leaf.Chain().PEM()), PrivateKey: inline(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der.Reveal()})),
	}}})
	return &tlspb.CommonTlsContext{
		TlsParams:                      &tlspb.TlsParameters{TlsMinimumProtocolVersion: tlspb.TlsParameters_TLSv1_3, TlsMaximumProtocolVersion: tlspb.TlsParameters_TLSv1_3},
		TlsCertificateSdsSecretConfigs: []*tlspb.SdsSecretConfig{key}, AlpnProtocols: alpn,
	}
}

// serverTLS verifies a caller only against the roots of the caller's trust domain. Session resumption would skip that, so it is disabled.
func (t *translator) serverTLS(own spiffe.ID, alpn []string) *corepb.TransportSocket {
	domains := &tlspb.SPIFFECertValidatorConfig{}
	for _, name := range t.plan.Bundle.TrustDomains() {
		domains.TrustDomains = append(domains.TrustDomains, &tlspb.SPIFFECertValidatorConfig_TrustDomain{Name: name, TrustBundle: inline(t.plan.Bundle.PEM(name))})
	}
	common := t.commonTLS(own, alpn)
	common.ValidationContextType = &tlspb.CommonTlsContext_ValidationContextSdsSecretConfig{ValidationContextSdsSecretConfig: t.secret(&tlspb.Secret{
		Name: "roots", Type: &tlspb.Secret_ValidationContext{ValidationContext: &tlspb.CertificateValidationContext{
			CustomValidatorConfig: t.extension("envoy.tls.cert_validator.spiffe", domains),
		}},
	})}
	return t.transport("tls", &tlspb.DownstreamTlsContext{
		CommonTlsContext: common, RequireClientCertificate: wrapperspb.Bool(true), DisableStatefulSessionResumption: true,
		SessionTicketKeysType: &tlspb.DownstreamTlsContext_DisableStatelessSessionResumption{DisableStatelessSessionResumption: true},
	})
}

// clientTLS accepts one service, verified against its trust domain's roots. Each endpoint's hostname is the SNI that selects the instance.
func (t *translator) clientTLS(own, peer spiffe.ID, alpn []string) *corepb.TransportSocket {
	if t.proxyless {
		files := &tlspb.CertificateProviderPluginInstance{InstanceName: certificateProvider}
		return t.transport("tls", &tlspb.UpstreamTlsContext{AutoHostSni: true, CommonTlsContext: &tlspb.CommonTlsContext{
			TlsCertificateProviderInstance: files,
			ValidationContextType: &tlspb.CommonTlsContext_ValidationContext{ValidationContext: &tlspb.CertificateValidationContext{
				CaCertificateProviderInstance: files,
				MatchSubjectAltNames:          []*matcherpb.StringMatcher{exact(peer.String())}, //nolint:staticcheck // gRPC reads only this field
			}},
		}})
	}
	common := t.commonTLS(own, alpn)
	common.ValidationContextType = &tlspb.CommonTlsContext_CombinedValidationContext{CombinedValidationContext: &tlspb.CommonTlsContext_CombinedCertificateValidationContext{
		DefaultValidationContext: &tlspb.CertificateValidationContext{
			MatchTypedSubjectAltNames: []*tlspb.SubjectAltNameMatcher{{SanType: tlspb.SubjectAltNameMatcher_URI, Matcher: exact(peer.String())}},
		},
		ValidationContextSdsSecretConfig: t.secret(&tlspb.Secret{
			Name: "roots/" + peer.TrustDomain,
			Type: &tlspb.Secret_ValidationContext{ValidationContext: &tlspb.CertificateValidationContext{TrustedCa: inline(t.plan.Bundle.PEM(peer.TrustDomain))}},
		}),
	}}
	return t.transport("tls", &tlspb.UpstreamTlsContext{CommonTlsContext: common, AutoHostSni: true, MaxSessionKeys: count(0)})
}

func (t *translator) transport(name string, m proto.Message) *corepb.TransportSocket {
	return &corepb.TransportSocket{Name: "envoy.transport_sockets." + name, ConfigType: &corepb.TransportSocket_TypedConfig{TypedConfig: t.pack(m)}}
}
