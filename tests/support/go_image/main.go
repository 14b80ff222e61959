// A service and a consumer that know nothing about Waypost.
//
//	serve  responds with its version, or with the response of $ORDERS_URL if that is set
//	call   calls $ORDERS_URL once
//	shop   calls $WEB_URL 20 times per second, and prints the results as shopper.py does
//	env    prints its environment
package main

import (
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"strings"
	"time"
)

// The proxy would retry a GET at another instance, which hides a failure.
func post(url string) (int, string) {
	client := http.Client{Timeout: 30 * time.Second}
	response, err := client.Post(url, "text/plain", strings.NewReader("order"))
	if err != nil {
		return http.StatusBadGateway, err.Error()
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if err != nil {
		return http.StatusBadGateway, err.Error()
	}
	return response.StatusCode, string(body)
}

func respond(writer http.ResponseWriter, _ *http.Request) {
	// SIGTERM ends this program at once, so a stop without a drain is likely to break a call.
	time.Sleep(20 * time.Millisecond)
	status, body := http.StatusOK, os.Getenv("WAYPOST_VERSION")
	if url := os.Getenv("ORDERS_URL"); url != "" {
		status, body = post(url)
	} else if body == "faulty" {
		status = http.StatusInternalServerError
	}
	writer.WriteHeader(status)
	fmt.Fprint(writer, body)
}

func main() {
	switch os.Args[1] {
	case "serve":
		http.HandleFunc("/", respond)
		address := ":" + os.Getenv("PORT")
		if files := os.Getenv("TLS_FILES"); files != "" {
			log.Fatal(http.ListenAndServeTLS(address, files+".crt", files+".key", nil))
		}
		log.Fatal(http.ListenAndServe(address, nil))
	case "call":
		fmt.Println(post(os.Getenv("ORDERS_URL")))
	case "shop":
		for range time.Tick(time.Second / 20) {
			status, body := post(os.Getenv("WEB_URL"))
			fmt.Printf("[%d, %q, 0]\n", status, body)
		}
	case "env":
		fmt.Println(strings.Join(os.Environ(), "\n"))
	}
}
