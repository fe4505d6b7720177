package main

import (
	"context"
	"crypto/rand"
	"crypto/rsa"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/gateway"
	"github.com/meshd/meshd/catalog/tlscert"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/feed"
	"github.com/meshd/meshd/tests/bench/load"
	"github.com/meshd/meshd/tests/e2e/conformance/rig"
)

// Every gateway terminates TLS for peerName with the certificate in site.pem, and forwards
// with mutual TLS. Only the gateway's own processes count, not the second hop.

const siteFile = "site.pem"

// writeSiteCertificate provides the gateways' certificate. The client doesn't verify it, so it may be self-signed.
func (f *field) writeSiteCertificate() error {
	if !f.topology.rsa {
		return os.Symlink("far.pem", f.path(siteFile))
	}

	key, err := rsa.GenerateKey(rand.Reader, 2048)
	if err != nil {
		return err
	}
	template := rig.Template(api())
	template.DNSNames = []string{peerName}
	template.Subject.CommonName = peerName
	cert, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	if err != nil {
		return err
	}

	certPEM := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: cert})
	keyPEM := pem.EncodeToMemory(&pem.Block{Type: "RSA PRIVATE KEY", Bytes: x509.MarshalPKCS1PrivateKey(key)})
	return os.WriteFile(f.path(siteFile), append(certPEM, keyPEM...), 0o600)
}

func (f *field) meshGateway(ctx context.Context, name, program string) error {
	if err := f.meshPair(ctx, name, program, addGateway); err != nil {
		return err
	}
	l, err := f.find(name, mutual)
	if err != nil {
		return err
	}
	f.addGatewayLane(name, l.address, l.parts[0])
	return nil
}

func (f *field) addGatewayLane(name, address string, p part) {
	f.lanes = append(f.lanes, lane{scenario: ingress, name: name, address: address, parts: []part{p}})
}

// secondHop starts the HAProxy behind a gateway that isn't mesh-proxy, and returns its addresses.
func (f *field) secondHop() ([]string, error) {
	if f.options.haproxy == "" {
		return nil, errors.New("the gateway's second hop needs HAProxy; run make bench, or pass -haproxy")
	}
	far, files, err := f.listen(endpoints)
	if err != nil {
		return nil, err
	}
	var binds strings.Builder
	for i := range far {
		fmt.Fprintf(&binds, "  bind fd@%d %s\n", 4+i, f.haproxyTLS("far", http1ALPN))
	}
	_, err = f.haproxy(calleeID, haproxyFrontend("api", binds.String())+haproxyBackend("api", "", []string{f.backend}), files)
	return far, err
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
		Certificates: []tlscert.Spec{{Name: "api", CertFile: siteFile}},
	}
	plan.Gateways = []proxy.Gateway{{Spec: spec, Source: web(), Clusters: []string{l.Cluster}}}
	*l = proxy.Listener{Name: proxy.GatewayListener(spec.Ref(), port), Kind: proxy.ListenGateway, Address: l.Address, Source: web()}
}

func (f *field) feedGatewayCertificate(server *feed.Server) error {
	cert, err := tls.LoadX509KeyPair(f.path(siteFile), f.path(siteFile))
	if err != nil {
		return err
	}
	key, err := x509.MarshalPKCS8PrivateKey(cert.PrivateKey)
	server.SetCertificates(callerID, []tlscert.Bundle{{
		Gateway: catalog.Name{Namespace: web().Namespace, Name: web().Name}, Pairs: []tlscert.Pair{{Name: "api", Chain: cert.Certificate, Key: key}},
	}})
	return err
}

func (f *field) haproxyGateway() error {
	far, err := f.secondHop()
	if err != nil {
		return err
	}
	addresses, files, err := f.listen(1)
	if err != nil {
		return err
	}
	options := "alpn h2,http/1.1"
	if !f.topology.gatewayTickets {
		options += " no-tls-tickets"
	}
	bind := fmt.Sprintf("  bind fd@4 ssl crt %s ciphersuites %s %s\n", f.path(siteFile), cipherSuite, options)
	p, err := f.haproxy(callerID, haproxyFrontend("api", bind,
		"http-request return status 404 unless { req.hdr(host) -i "+peerName+" }",
		"http-request set-header x-forwarded-for %[src]", "http-request set-header x-forwarded-proto https",
	)+haproxyBackend("api", fmt.Sprintf(" %s sni str(%s) verifyhost %[2]s", f.haproxyTLS("near", http1ALPN), peerName), far), files)
	f.addGatewayLane(haproxyName, addresses[0], p)
	return err
}

func (f *field) envoyGateway() error {
	far, err := f.secondHop()
	if err != nil {
		return err
	}
	addresses, err := f.reserve(1)
	if err != nil {
		return err
	}
	file := node{"filename": f.path(siteFile)}
	socket := envoyFilter("envoy.transport_sockets.tls", envoyTLS+"DownstreamTlsContext", node{
		"disable_stateless_session_resumption": !f.topology.gatewayTickets,
		"common_tls_context": node{
			"alpn_protocols": []string{http2ALPN, http1ALPN}, "tls_certificates": []node{{"certificate_chain": file, "private_key": file}},
		},
	})
	manager := envoyManager("api", node{"codec_type": "AUTO", "http2_protocol_options": envoyWindows(), "use_remote_address": true})
	p, err := f.envoy(callerID,
		[]node{envoyListener("api", addresses, node{"filters": []node{manager}, "transport_socket": socket})},
		[]node{envoyCluster("api", far, f.envoyTransport("UpstreamTlsContext", "near", http1ALPN, api(), node{"sni": peerName}))})
	f.addGatewayLane(envoyName, addresses[0], p)
	return err
}

const nginxGatewayConfig = `  access_log off;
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
    ssl_session_tickets %[7]s;
    ssl_conf_command Ciphersuites %[6]s;
    ssl_certificate %[5]s/site.pem;
    ssl_certificate_key %[5]s/site.pem;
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

func (f *field) nginxGateway(ctx context.Context) error {
	far, err := f.secondHop()
	if err != nil {
		return err
	}
	addresses, files, err := f.listen(2)
	if err != nil {
		return err
	}
	cpus, _ := f.setting.cpus()
	main := fmt.Sprintf("worker_processes %d;\nworker_rlimit_nofile 16384;\nevents { worker_connections 8192; }", len(cpus))
	tickets := "off"
	if f.topology.gatewayTickets {
		tickets = "on"
	}
	servers := strings.Join(far, ";\n    server ")
	http := fmt.Sprintf(nginxGatewayConfig, addresses[0], addresses[1], servers, peerName, f.dir, cipherSuite, tickets)
	f.note(callerID, main+"\nhttp {\n"+http+"}")
	pid, err := f.started(rig.StartNginx(f.path(nginxName), main, http, files, func(string) {}))
	if err != nil {
		return err
	}
	if _, err := load.Scrape(ctx, "http://"+addresses[0]+"/metrics", ""); err != nil { // waits for the workers
		return err
	}
	pids, err := rig.Family(pid)
	f.addGatewayLane(nginxName, addresses[1], part{role: callerID, pids: pids})
	return err
}
