// An ordinary Go gRPC service that contains no Waypost-specific code.
// It responds with $NAME, or fails if $FAILS is set. With $CATALOG_ADDR, it calls that address instead.
package main

import (
	"cmp"
	"log"
	"net"
	"os"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
)

type textCodec struct{}

func (textCodec) Name() string                      { return "proto" }
func (textCodec) Marshal(value any) ([]byte, error) { return []byte(value.(string)), nil }
func (textCodec) Unmarshal(data []byte, value any) error {
	*value.(*string) = string(data)
	return nil
}

var catalog *grpc.ClientConn

func who(_ any, stream grpc.ServerStream) error {
	var request string
	if err := stream.RecvMsg(&request); err != nil {
		return err
	}
	if os.Getenv("FAILS") != "" {
		return status.Error(codes.Internal, "broken")
	}
	name := os.Getenv("NAME")
	if catalog != nil {
		err := catalog.Invoke(stream.Context(), "/test.Echo/Who", request, &name, grpc.ForceCodec(textCodec{}))
		if err != nil {
			return err
		}
	}
	return stream.SendMsg(name)
}

func main() {
	listener, err := net.Listen("tcp", cmp.Or(os.Getenv("HOST"), "127.0.0.1")+":"+os.Getenv("PORT"))
	if address := os.Getenv("CATALOG_ADDR"); err == nil && address != "" {
		catalog, err = grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials()))
	}
	if err != nil {
		log.Fatal(err)
	}
	log.Fatal(grpc.NewServer(grpc.ForceServerCodec(textCodec{}), grpc.UnknownServiceHandler(who)).Serve(listener))
}
