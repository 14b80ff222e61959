// Sends $CALLS GETs and as many POSTs to $ORDERS_URL, and prints a line for each.
// It pauses for $PAUSE_MS after a call, if that is set.
package main

import (
	"fmt"
	"io"
	"net/http"
	"os"
	"strconv"
	"strings"
	"time"
)

func call(method, body string) (string, error) {
	request, _ := http.NewRequest(method, os.Getenv("ORDERS_URL"), strings.NewReader(body))
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return "", err
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	return fmt.Sprintf("%d %s", response.StatusCode, text), err
}

func repeat(method, body string, done chan<- bool) {
	for calls, _ := strconv.Atoi(os.Getenv("CALLS")); calls > 0; calls-- {
		result, err := call(method, body)
		if os.IsTimeout(err) {
			result = "timeout"
		} else if err != nil {
			result = err.Error()
		}
		fmt.Println(method, result)
		pause, _ := time.ParseDuration(os.Getenv("PAUSE_MS") + "ms")
		time.Sleep(pause)
	}
	done <- true
}

func main() {
	http.DefaultClient.Timeout, _ = time.ParseDuration(os.Getenv("TIMEOUT_S") + "s")
	done := make(chan bool)
	go repeat("GET", "", done)
	go repeat("POST", "tea", done)
	<-done
	<-done
}
