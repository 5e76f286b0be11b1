//go:build e2e

package builtins

import (
	"bufio"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"strings"
	"sync"
)

// goPeer is the name under which this program is a peer of the tests in tls_test.go.
const goPeer = "go-peer"

func runGoPeer(role, port string) {
	if role == "server" {
		body, err := os.ReadFile("body")
		if err != nil {
			log.Fatal(err)
		}
		server := &http.Server{Addr: "0.0.0.0:" + port, ErrorLog: log.New(io.Discard, "", 0)}
		server.Handler = http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Content-Length", fmt.Sprint(len(body)))
			_, _ = w.Write(body)
		})
		log.Fatal(server.ListenAndServeTLS("server.pem", "server.pem"))
	}
	var clients [connections + 1]*http.Client
	get := func(phase string, i int) {
		response, err := clients[i].Get(fmt.Sprintf("https://127.0.2.%d:%s%s", i, port, route(phase, i)))
		if err == nil {
			_, err = io.Copy(io.Discard, response.Body)
			err = errors.Join(err, response.Body.Close())
		}
		if err != nil {
			log.Fatal(err)
		}
	}
	isHTTP2 := strings.HasPrefix(role, "http2")
	for phases := bufio.NewScanner(os.Stdin); phases.Scan(); fmt.Println() {
		phase, remaining := phases.Text(), requestsPerPhase
		if phase != "old" {
			for i := 1; i <= connections; i++ {
				clients[i] = &http.Client{Transport: &http.Transport{
					DialContext:     (&net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IP{127, 0, 1, byte(i)}}}).DialContext,
					TLSClientConfig: &tls.Config{InsecureSkipVerify: true}, ForceAttemptHTTP2: isHTTP2, MaxConnsPerHost: 1,
				}}
			}
		}
		if isHTTP2 {
			// Go's server closes a connection if it cannot read its settings within a fixed 2 s.
			// On an emulator, simultaneous handshakes can take longer.
			for i := 1; i <= connections; i++ {
				get(phase, i)
			}
			remaining--
		}
		var wg sync.WaitGroup
		for i := 1; i <= connections; i++ {
			wg.Go(func() {
				for range remaining {
					get(phase, i)
				}
			})
		}
		wg.Wait()
	}
}
