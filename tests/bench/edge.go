package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net/netip"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/gateway"
	"github.com/meshd/meshd/catalog/tlscert"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/feed"
)

// An edgeProxy ends the TLS of clients for peerName, and forwards with mutual TLS. Only its own processes count.
type edgeProxy struct {
	name, address string
	pids          []int
}

// startEdges starts those that take part. All show the certificate in far.pem.
func (f *field) startEdges(ctx context.Context) (all []edgeProxy, err error) {
	if f.options.takes(meshName) {
		before := len(f.lanes)
		if err := f.meshPair(ctx, edge, f.options.mesh, addGateway); err != nil {
			return nil, err
		}
		all = append(all, edgeProxy{meshName, f.lanes[before].address, f.lanes[before].parts[0].pids})
		f.lanes = f.lanes[:before]
	}
	far, files, err := f.listen(endpoints)
	if err != nil {
		return nil, err
	}
	// A gateway's other end is a mesh-proxy. That of the others is one HAProxy.
	var binds strings.Builder
	for i := range far {
		fmt.Fprintf(&binds, "  bind fd@%d %s\n", 4+i, f.haproxyTLS("far", http1ALPN))
	}
	if _, err := f.haproxy("behind-edge", "far", haproxyFrontend("api", binds.String())+haproxyBackend("api", "", []string{f.backend}), files); err != nil {
		return nil, err
	}
	for _, peer := range []struct {
		name  string
		start func(context.Context, []string) (edgeProxy, error)
	}{{haproxyName, f.haproxyEdge}, {envoyName, f.envoyEdge}, {nginxName, f.nginxEdge}} {
		if f.options.takes(peer.name) {
			e, err := peer.start(ctx, far)
			if err != nil {
				return nil, fmt.Errorf("%s: %w", peer.name, err)
			}
			all = append(all, e)
		}
	}
	return all, nil
}

// addGateway turns the caller's listener for HTTP into that of a gateway.
func addGateway(plan *proxy.Config) {
	if len(plan.Clusters) == 0 {
		return
	}
	l := &plan.Listeners[httpCluster]
	port := netip.MustParseAddrPort(l.Address).Port()
	spec := gateway.Gateway{
		Name:         web().Name,
		Listeners:    []gateway.Listener{{Name: "https", Port: port, Protocol: gateway.HTTPS}},
		Sites:        []gateway.Site{{Name: "api", Hosts: []string{peerName}, Service: api().Name}},
		PerClient:    gateway.PerClient{Exempt: gateway.Networks{"127.0.0.0/8"}},
		Certificates: []tlscert.Spec{{Name: "api", CertFile: "far.pem"}},
	}
	plan.Gateways = []proxy.Gateway{{Spec: spec, Source: web(), Clusters: []string{l.Cluster}}}
	*l = proxy.Listener{Name: proxy.GatewayListener(spec.Ref(), port), Kind: proxy.ListenGateway, Address: l.Address, Source: web()}
}

func (f *field) feedGatewayCertificate(server *feed.Server) error {
	cert, err := tls.LoadX509KeyPair(f.path("far.pem"), f.path("far.pem"))
	if err != nil {
		return err
	}
	key, err := x509.MarshalPKCS8PrivateKey(cert.PrivateKey)
	server.SetCertificates(callerID, []tlscert.Bundle{{
		Gateway: catalog.Name{Namespace: web().Namespace, Name: web().Name}, Pairs: []tlscert.Pair{{Name: "api", Chain: cert.Certificate, Key: key}},
	}})
	return err
}

func (f *field) haproxyEdge(_ context.Context, far []string) (edgeProxy, error) {
	addresses, files, err := f.listen(1)
	if err != nil {
		return edgeProxy{}, err
	}
	bind := fmt.Sprintf("  bind fd@4 ssl crt %s ciphersuites %s no-tls-tickets alpn h2,http/1.1\n", f.path("far.pem"), cipherSuite)
	p, err := f.haproxy(edge, edge, haproxyFrontend("api", bind,
		"http-request return status 404 unless { req.hdr(host) -i "+peerName+" }",
		"http-request set-header x-forwarded-for %[src]", "http-request set-header x-forwarded-proto https",
	)+haproxyBackend("api", fmt.Sprintf(" %s sni str(%s) verifyhost %[2]s", f.haproxyTLS("near", http1ALPN), peerName), far), files)
	return edgeProxy{haproxyName, addresses[0], p.pids}, err
}

func (f *field) envoyEdge(_ context.Context, far []string) (edgeProxy, error) {
	addresses, err := f.reserve(1)
	if err != nil {
		return edgeProxy{}, err
	}
	file := node{"filename": f.path("far.pem")}
	socket := envoyFilter("envoy.transport_sockets.tls", envoyTLS+"DownstreamTlsContext", node{
		"disable_stateless_session_resumption": true,
		"common_tls_context": node{
			"alpn_protocols": []string{http2ALPN, http1ALPN}, "tls_certificates": []node{{"certificate_chain": file, "private_key": file}},
		},
	})
	manager := envoyManager("api", node{"codec_type": "AUTO", "http2_protocol_options": envoyWindows(), "use_remote_address": true})
	classic := f.annex(f.dir) // the HAProxy behind it knows no other key exchange
	classic.classic = true
	p, err := f.envoy(edge, edge,
		[]node{envoyListener("api", addresses, node{"filters": []node{manager}, "transport_socket": socket})},
		[]node{envoyCluster("api", far, classic.envoyTransport("UpstreamTlsContext", "near", http1ALPN, api(), node{"sni": peerName}))})
	return edgeProxy{envoyName, addresses[0], p.pids}, err
}

const nginxEdgeConfig = `  access_log off;
  keepalive_requests 1000000000;
  server { listen %[1]s; location /metrics { stub_status; } }
  upstream api {
    random two least_conn;
    server %[3]s;
    keepalive 1024;
    keepalive_requests 1000000000;
  }
  server {
    listen %[2]s ssl http2;
    server_name %[4]s;
    ssl_protocols TLSv1.3;
    ssl_session_tickets off;
    ssl_conf_command Ciphersuites %[6]s;
    ssl_certificate %[5]s/far.pem;
    ssl_certificate_key %[5]s/far.pem;
    location / {
      proxy_pass https://api;
      proxy_http_version 1.1;
      proxy_set_header Connection "";
      proxy_set_header Host $host;
      proxy_set_header X-Forwarded-For $remote_addr;
      proxy_set_header X-Forwarded-Proto https;
      proxy_ssl_protocols TLSv1.3;
      proxy_ssl_certificate %[5]s/near.pem;
      proxy_ssl_certificate_key %[5]s/near.pem;
      proxy_ssl_trusted_certificate %[5]s/ca.pem;
      proxy_ssl_verify on;
      proxy_ssl_name %[4]s;
    }
  }
`

func (f *field) nginxEdge(ctx context.Context, far []string) (edgeProxy, error) {
	addresses, files, err := f.listen(2)
	if err != nil {
		return edgeProxy{}, err
	}
	pids, _, err := f.nginx(ctx, nginxName+"-"+edge,
		fmt.Sprintf(nginxEdgeConfig, addresses[0], addresses[1], strings.Join(far, ";\n    server "), peerName, f.dir, cipherSuite), addresses[0], files)
	return edgeProxy{nginxName, addresses[1], pids}, err
}
