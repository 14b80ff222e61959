// Holds a key with api.Lock, for the commands on the standard input. Each prints one line.
package main

import (
	"bufio"
	"fmt"
	"os"
	"time"

	"github.com/hashicorp/consul/api"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func main() {
	client := must(api.NewClient(api.DefaultConfig()))
	key := os.Args[1]
	var lock *api.Lock

	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		switch command := input.Text(); command {
		case "try", "lock":
			options := api.LockOptions{Key: key}
			if command == "try" {
				options.LockTryOnce = true
				options.LockWaitTime = 200 * time.Millisecond
			}
			lock = must(client.LockOpts(&options))
			fmt.Println(must(lock.Lock(nil)) != nil)
		case "unlock":
			fmt.Println(lock.Unlock() == nil)
		}
	}
}
