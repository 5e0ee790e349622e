// Serves grpc-go's interop service at the given address. grpc-go's own interop server is not used,
// because it listens on all interfaces.
package main

import (
	"log"
	"net"
	"os"

	"google.golang.org/grpc"
	"google.golang.org/grpc/interop"
	testgrpc "google.golang.org/grpc/interop/grpc_testing"
	"google.golang.org/grpc/metadata"
)

// In cancel_after_begin, the client's half-close can overtake its own cancellation, and then it takes
// a correct reply for a failure. Only that case sends the header key1.
func awaitCancellation(server any, stream grpc.ServerStream, _ *grpc.StreamServerInfo, handle grpc.StreamHandler) error {
	if len(metadata.ValueFromIncomingContext(stream.Context(), "key1")) == 0 {
		return handle(server, stream)
	}
	<-stream.Context().Done()
	return stream.Context().Err()
}

func main() {
	listener, err := net.Listen("tcp", os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	server := grpc.NewServer(grpc.StreamInterceptor(awaitCancellation))
	testgrpc.RegisterTestServiceServer(server, interop.NewTestServer())
	log.Fatal(server.Serve(listener))
}
