// For each line of input, prints the port of the instance that go-kit picks, or 0 if it has none.
package main

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"os"

	"github.com/go-kit/kit/endpoint"
	"github.com/go-kit/kit/sd"
	"github.com/go-kit/kit/sd/consul"
	"github.com/go-kit/kit/sd/lb"
	"github.com/go-kit/log"
	"github.com/hashicorp/consul/api"
)

func portEndpoint(address string) (endpoint.Endpoint, io.Closer, error) {
	_, port, err := net.SplitHostPort(address)
	return func(context.Context, any) (any, error) { return port, nil }, nil, err
}

func main() {
	client, err := api.NewClient(api.DefaultConfig())
	if err != nil {
		panic(err)
	}
	logger := log.NewLogfmtLogger(os.Stderr)
	const passingOnly = true
	instancer := consul.NewInstancer(consul.NewClient(client), logger, os.Args[1], nil, passingOnly)
	balancer := lb.NewRoundRobin(sd.NewEndpointer(instancer, portEndpoint, logger))
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		var port any = 0
		if call, err := balancer.Endpoint(); err == nil {
			port, _ = call(context.Background(), nil)
		}
		fmt.Println(port)
	}
}
