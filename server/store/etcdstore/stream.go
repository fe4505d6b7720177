package etcdstore

import (
	"context"
	"errors"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// failStreams makes the etcd client return the errors of watches and lease renewals, so that the engine can back off.
// The client would otherwise reopen the stream itself, with little or no delay.
func failStreams(
	ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer,
	options ...grpc.CallOption,
) (grpc.ClientStream, error) {
	stream, err := open(ctx, desc, conn, method, options...)
	if err != nil {
		return nil, nonRetryable(err)
	}

	return failingStream{stream}, nil
}

// failingStream is a stream whose errors the etcd client doesn't retry.
type failingStream struct{ grpc.ClientStream }

// RecvMsg implements grpc.ClientStream.
func (s failingStream) RecvMsg(message any) error {
	return nonRetryable(s.ClientStream.RecvMsg(message))
}

// nonRetryable strips the status codes that the etcd client retries.
func nonRetryable(err error) error {
	if code := status.Code(err); code == codes.Unavailable || code == codes.Internal {
		return errors.New(status.Convert(err).Message())
	}

	return err
}
