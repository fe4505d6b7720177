package audit

import (
	"context"
	"crypto/x509"
	"net"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/meshpb"
)

// InterceptAgents is a grpc.UnaryServerInterceptor that audits the agent calls with lasting effects: joining, certificate signing, and
// leaving. Registrations are recorded in the catalog's history instead.
func (l *Log) InterceptAgents(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	what, ok := describeCall(ctx, req)
	if !ok {
		return next(ctx, req)
	}
	keep, err := l.Reserve()
	if err != nil {
		// Keep signing, or a failed audit disk would take down the mesh. These records are counted as suppressed.
		if what.Resource != string(acl.Sign) {
			return nil, meshpb.Refuse(codes.Unavailable, meshpb.ReasonStore, err.Error(), time.Now())
		}
		keep = l.Note
	}
	what.Time, what.Method, what.Route = time.Now().UTC(), "gRPC", info.FullMethod
	answer, err := next(ctx, req)
	what.Outcome, what.Changes = client.AuditAllowed, given(answer)
	if err != nil {
		what.Outcome = client.AuditFailed
		reason, _ := meshpb.ReasonOf(err)
		what.Code, what.Changes = client.Code(reason), nil
		if reason == meshpb.ReasonProof { // one code has many causes
			what.Detail = status.Convert(err).Message()
		}
		switch status.Code(err) { //nolint:exhaustive // all other codes are failures
		case codes.PermissionDenied, codes.Unauthenticated, codes.AlreadyExists:
			what.Outcome = client.AuditDenied
		}
	}
	keep(what)
	return answer, err
}

// NodeRetired records a change that the servers made to a node on behalf of its platform, join rule or join token; see rpc.Config.Retired.
func (l *Log) NodeRetired(platform, node, change string, revision uint64) {
	keep, err := l.Reserve()
	if err != nil {
		keep = l.Note // counts the record
	}
	keep(client.AuditRecord{
		Time: time.Now().UTC(), Who: platform, Verb: string(acl.Write), Resource: string(client.KindNode), Name: node, Outcome: client.AuditAllowed,
		Revision: revision, Changes: []client.AuditChange{{Kind: client.KindNode, Name: node, Change: change}},
	})
}

// describeCall returns the audit record for a call, or false if the call isn't audited. Invalid names are omitted, because they could contain
// anything.
func describeCall(ctx context.Context, req any) (client.AuditRecord, bool) {
	rec := client.AuditRecord{Who: "anonymous", Verb: string(acl.Write)}
	if p, ok := peer.FromContext(ctx); ok {
		rec.Who, rec.Remote = agentOf(p)
	}
	switch req := req.(type) {
	case *meshpb.JoinRequest:
		rec.Resource = string(acl.Join)
		if catalog.CheckLabel(req.GetNode()) == nil {
			rec.Name = req.GetNode()
		}
	case interface{ GetId() string }: // a certificate or JWT-SVID request
		rec.Resource = string(acl.Sign)
		if id, err := spiffe.Parse(req.GetId()); err == nil {
			rec.Namespace, rec.Name = id.Namespace, id.Name
		}
		if id, err := ca.ParseConsulID(req.GetId()); err == nil {
			rec.Namespace, rec.Name = id.Namespace, id.Name
		}
	case *meshpb.LeaveRequest:
		rec.Resource, rec.Name = string(acl.Leave), strings.TrimPrefix(rec.Who, "node:")
	case *meshpb.GoodbyeRequest:
		rec.Resource, rec.Name = string(acl.Leave), strings.TrimPrefix(rec.Who, "node:")
		return rec, req.GetShutdown() // an agent restart removes nothing
	default:
		return rec, false
	}
	return rec, true
}

// agentOf returns the caller's identity, from its verified certificate, and its remote host.
func agentOf(p *peer.Peer) (who, remote string) {
	who = "anonymous"
	if host, _, err := net.SplitHostPort(p.Addr.String()); err == nil {
		remote = host
	}
	info, ok := p.AuthInfo.(credentials.TLSInfo)
	if !ok || len(info.State.PeerCertificates) == 0 {
		return who, remote
	}
	if id, err := spiffe.FromCert(info.State.PeerCertificates[0]); err == nil {
		who = id.Kind.String() + ":" + id.Name
	}
	return who, remote
}

// given describes the certificate in a response by its owner and serial number, which revocations and other logs also use.
func given(answer any) []client.AuditChange {
	carrier, ok := answer.(interface{ GetChain() [][]byte })
	if !ok || len(carrier.GetChain()) == 0 {
		return nil
	}
	leaf, err := x509.ParseCertificate(carrier.GetChain()[0])
	if err != nil || len(leaf.URIs) == 0 {
		return nil
	}
	return []client.AuditChange{{Kind: "certificate", Name: leaf.URIs[0].String() + " serial " + leaf.SerialNumber.Text(16), Change: "signed"}}
}
