// The etcd counterpart of ../clients.py: clients URL COUNT.
//
// Each client has its own TLS connection, a key with a lease of 10 s, and a watch of a shared prefix.
package main

import (
	"bufio"
	"context"
	"crypto/tls"
	"fmt"
	"log"
	"os"
	"strconv"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	startingMax = 20
	shared      = "/svc/orders/"
	instance    = `{"host":"127.0.0.1","port":9,"tags":["a","b"],"meta":{"v":"1"}}`
)

var background = context.Background()

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func connect() *clientv3.Client {
	client, err := clientv3.New(clientv3.Config{Endpoints: os.Args[1:2], TLS: &tls.Config{InsecureSkipVerify: true}})
	check(err)
	return client
}

// start registers an instance, lists the shared service, and returns a watch of that service.
func start(number int) clientv3.WatchChan {
	client := connect()
	lease, err := client.Grant(background, 10)
	check(err)
	renewals, err := client.KeepAlive(background, lease.ID)
	check(err)
	go func() {
		for range renewals {
		}
	}()
	_, err = client.Put(background, fmt.Sprintf("/svc/s%d/i-%d", number/10, number), instance, clientv3.WithLease(lease.ID))
	check(err)
	_, err = client.Get(background, shared, clientv3.WithPrefix(), clientv3.WithSerializable())
	check(err)
	watch := client.Watch(background, shared, clientv3.WithPrefix(), clientv3.WithCreatedNotify())
	<-watch
	return watch
}

func startAll(count int) (watches []clientv3.WatchChan) {
	started := make(chan clientv3.WatchChan)
	for first := range startingMax {
		go func() {
			for number := first; number < count; number += startingMax {
				started <- start(number)
			}
		}()
	}
	for range count {
		watches = append(watches, <-started)
	}
	return watches
}

func main() {
	count, err := strconv.Atoi(os.Args[2])
	check(err)
	var watches []clientv3.WatchChan
	writer, commands := connect(), bufio.NewScanner(os.Stdin)
	fmt.Println("ready")
	for number := 0; commands.Scan(); number++ {
		if commands.Text() == "connect" {
			watches = startAll(count)
		} else {
			_, err = writer.Put(background, fmt.Sprintf("%si-%d", shared, number), instance)
			check(err)
			for _, watch := range watches {
				<-watch
			}
		}
		fmt.Println("done")
	}
}
