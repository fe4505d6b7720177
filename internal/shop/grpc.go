package shop

import (
	"context"
	"net"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"
)

var grpcProtocol = protocol{name: "grpc", check: "%s", serve: serveGRPC, connect: connectGRPC}

// serveGRPC serves unary methods. All of them take and return google.protobuf.Empty, so they need no generated code.
func serveGRPC(ctx context.Context, l net.Listener, handlers map[string]handler) error {
	server := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error { //nolint:contextcheck // each call has its own context
		method, _ := grpc.MethodFromServerStream(stream)
		handle, ok := handlers[method]
		if !ok {
			return status.Errorf(codes.Unimplemented, "unknown method %s", method)
		}
		if err := stream.RecvMsg(&emptypb.Empty{}); err != nil {
			return err
		}
		if err := handle(stream.Context()); err != nil {
			return status.Error(codes.Internal, err.Error())
		}
		return stream.SendMsg(&emptypb.Empty{})
	}))
	grpc_health_v1.RegisterHealthServer(server, health.NewServer())
	defer context.AfterFunc(ctx, server.Stop)()
	return server.Serve(l)
}

type grpcCaller struct{ conn *grpc.ClientConn }

func connectGRPC(address string, dial dialFunc) (caller, error) {
	conn, err := grpc.NewClient("passthrough:///"+address, grpc.WithContextDialer(dial), grpc.WithTransportCredentials(insecure.NewCredentials()))
	return grpcCaller{conn}, err
}

func (c grpcCaller) call(ctx context.Context, method string) error {
	return c.conn.Invoke(ctx, method, &emptypb.Empty{}, &emptypb.Empty{})
}

func (c grpcCaller) close() { _ = c.conn.Close() }
