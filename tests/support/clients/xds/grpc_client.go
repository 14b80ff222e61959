// An ordinary Go gRPC client that contains no Waypost-specific code.
// Each input line is a number of calls to make, and a "|" before each of their session headers.
// The program prints the provider that served each call.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"strings"
	"time"

	"google.golang.org/genproto/googleapis/rpc/code"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	_ "google.golang.org/grpc/xds"
)

type textCodec struct{}

func (textCodec) Name() string                      { return "proto" }
func (textCodec) Marshal(value any) ([]byte, error) { return []byte(value.(string)), nil }
func (textCodec) Unmarshal(data []byte, value any) error {
	*value.(*string) = string(data)
	return nil
}

func call(channel *grpc.ClientConn, sessions []string) string {
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	for _, value := range sessions {
		ctx = metadata.AppendToOutgoingContext(ctx, "session", value)
	}
	var provider string
	err := channel.Invoke(ctx, "/test.Echo/Who", "", &provider, grpc.ForceCodec(textCodec{}))
	if err != nil {
		return fmt.Sprintf("%s: %s", code.Code(status.Code(err)), status.Convert(err).Message())
	}
	return provider
}

func main() {
	channel, err := grpc.NewClient(os.Args[1], grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		panic(err)
	}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		var calls int
		words := strings.Split(lines.Text(), "|")
		fmt.Sscan(words[0], &calls)
		counts := map[string]int{}
		for ; calls > 0; calls-- {
			counts[call(channel, words[1:])]++
		}
		json.NewEncoder(os.Stdout).Encode(counts)
	}
}
