// Command authorizer serves Envoy's ext_authz on the address that it is given, with grpc-go and Envoy's own types. It allows "x-user: ann".
package main

import (
	"context"
	"log"
	"net"
	"os"

	authv3 "github.com/envoyproxy/go-control-plane/envoy/service/auth/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

type byHeader struct{}

func (byHeader) Check(_ context.Context, q *authv3.CheckRequest) (*authv3.CheckResponse, error) {
	code := codes.PermissionDenied
	if q.GetAttributes().GetRequest().GetHttp().GetHeaders()["x-user"] == "ann" {
		code = codes.OK
	}
	return &authv3.CheckResponse{Status: status.New(code, "").Proto()}, nil
}

func main() {
	l, err := net.Listen("tcp", os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	server := grpc.NewServer()
	authv3.RegisterAuthorizationServer(server, byHeader{})
	log.Fatal(server.Serve(l))
}
