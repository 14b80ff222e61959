// Both ends of the benchmark of gRPC through a proxy, which use the standard health service.
//
//	grpc_peer serve ADDRESS...
//	grpc_peer call ADDRESS CALLS CONCURRENCY
package main

import (
	"context"
	"log"
	"net"
	"os"
	"strconv"
	"sync"
	"sync/atomic"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	api "google.golang.org/grpc/health/grpc_health_v1"
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func serve(addresses []string) {
	server := grpc.NewServer()
	api.RegisterHealthServer(server, health.NewServer())
	for _, address := range addresses {
		listener, err := net.Listen("tcp", address)
		check(err)
		go server.Serve(listener)
	}
	select {}
}

func call(address string, calls int, concurrency int) {
	channel, err := grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials()))
	check(err)
	client := api.NewHealthClient(channel)
	var begun atomic.Int64
	var callers sync.WaitGroup
	for range concurrency {
		callers.Add(1)
		go func() {
			defer callers.Done()
			for begun.Add(1) <= int64(calls) {
				_, err := client.Check(context.Background(), &api.HealthCheckRequest{})
				check(err)
			}
		}()
	}
	callers.Wait()
}

func number(text string) int {
	value, err := strconv.Atoi(text)
	check(err)
	return value
}

func main() {
	if os.Args[1] == "serve" {
		serve(os.Args[2:])
	} else {
		call(os.Args[2], number(os.Args[3]), number(os.Args[4]))
	}
}
