// The etcd counterpart of ../clients.py: clients URL,URL,URL NUMBER.
//
// Each client has one TLS connection, and the clients use the members in turn.
package main

import (
	"bufio"
	"context"
	"crypto/tls"
	"encoding/binary"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

var (
	background = context.Background()
	urls       = strings.Split(os.Args[1], ",")
	number     = integer(os.Args[2])
	clients    []*clientv3.Client
	watches    []clientv3.WatchChan
	session    *concurrency.Session
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](result T, err error) T {
	check(err)
	return result
}

func integer(text string) int { return must(strconv.Atoi(text)) }

func after(seconds string) time.Time { return time.Now().Add(must(time.ParseDuration(seconds + "s"))) }

func value(version int) string { return fmt.Sprintf("%0100d", version) }

func connect(count int) {
	for len(clients) < count {
		url := urls[(number+len(clients))%len(urls)]
		config := clientv3.Config{Endpoints: []string{url}, TLS: &tls.Config{InsecureSkipVerify: true}}
		client := must(clientv3.New(config))
		must(client.Get(background, "bench/none"))
		clients = append(clients, client)
	}
}

func lock(until time.Time, path string) (turns int) {
	if session == nil {
		session = must(concurrency.NewSession(clients[0]))
	}
	file := must(os.OpenFile(path, os.O_RDWR, 0))
	defer file.Close()

	mutex := concurrency.NewMutex(session, "bench/lock")
	for ; time.Now().Before(until); turns++ {
		check(mutex.Lock(background))
		takeTurn(file, uint64(mutex.Header().Revision))
		check(mutex.Unlock(background))
	}
	return turns
}

func takeTurn(file *os.File, token uint64) {
	if syscall.Flock(int(file.Fd()), syscall.LOCK_EX|syscall.LOCK_NB) != nil {
		log.Fatal("Two processes hold the lock.")
	}
	last := make([]byte, 8)
	must(file.ReadAt(last, 0))
	if token <= binary.BigEndian.Uint64(last) {
		log.Fatal("The token is not above that of the previous holder.")
	}
	must(file.WriteAt(binary.BigEndian.AppendUint64(nil, token), 0))
	check(syscall.Flock(int(file.Fd()), syscall.LOCK_UN))
}

func put(until time.Time) int {
	var puts atomic.Int64
	var writers sync.WaitGroup
	for index, client := range clients {
		writers.Go(func() {
			name := fmt.Sprintf("bench/puts/%d-%d", number, index)
			for time.Now().Before(until) {
				must(client.Put(background, name, value(int(puts.Add(1)))))
			}
		})
	}
	writers.Wait()
	return int(puts.Load())
}

func fill(prefix string, count int) {
	var writers sync.WaitGroup
	for index, client := range clients[:count] {
		writers.Go(func() {
			must(client.Put(background, fmt.Sprintf("%s%d-%d", prefix, number, index), value(0)))
		})
	}
	writers.Wait()
}

func watch(prefix string) {
	watches = nil
	for _, client := range clients {
		changes := client.Watch(background, prefix, clientv3.WithPrefix(), clientv3.WithCreatedNotify())
		<-changes
		watches = append(watches, changes)
	}
}

func change(name string, version int) int {
	if number == 0 {
		must(clients[0].Put(background, name, value(version)))
	}
	for _, changes := range watches {
		events := (<-changes).Events
		if len(events) != 1 || string(events[0].Kv.Key) != name || string(events[0].Kv.Value) != value(version) {
			log.Fatalf("A watcher received %v instead of the change.", events)
		}
	}
	return len(watches)
}

func main() {
	fmt.Println("ready")
	for commands := bufio.NewScanner(os.Stdin); commands.Scan(); {
		count := 0
		switch words := strings.Fields(commands.Text()); words[0] {
		case "connect":
			connect(integer(words[1]))
		case "lock":
			count = lock(after(words[1]), words[2])
		case "put":
			count = put(after(words[1]))
		case "fill":
			fill(words[1], integer(words[2]))
		case "watch":
			watch(words[1])
		case "change":
			count = change(words[1], integer(words[2]))
		default:
			log.Fatalf("There is no command %q.", words[0])
		}
		fmt.Println(count)
	}
}
