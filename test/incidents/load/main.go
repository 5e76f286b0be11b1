// Command load sends requests at a fixed rate, whether or not earlier ones are answered.
//
//	load RATE REQUEST...
//
// RATE is in requests a second. A REQUEST is "STATUS URL [BODY]", with the status that a
// healthy application returns. One with a body is a POST of JSON. With the scheme grpc, it is
// a call whose message has the body in field 1. HTTP/1 requests each resolve the host and
// open a connection, as those of separate visitors do.
//
// For each request it prints "ok" or "failed", the latency, and details.
package main

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"net/http"
	"os"
	"strconv"
	"strings"
	"time"
)

// timeout also bounds the number of requests in progress.
const timeout = 30 * time.Second

func main() {
	if len(os.Args) < 3 {
		log.Fatal("usage: load RATE REQUEST...")
	}
	rate, err := strconv.ParseFloat(os.Args[1], 64)
	if err != nil {
		log.Fatal(err)
	}
	var h2c http.Protocols
	h2c.SetUnencryptedHTTP2(true)
	c := clients{
		http: &http.Client{Timeout: timeout, Transport: &http.Transport{DisableKeepAlives: true}},
		grpc: &http.Client{Timeout: timeout, Transport: &http.Transport{Protocols: &h2c}},
	}
	requests := os.Args[2:]
	tick := time.Tick(time.Duration(float64(time.Second) / rate))
	for {
		for _, i := range rand.Perm(len(requests)) {
			go c.report(requests[i])
			<-tick
		}
	}
}

type clients struct{ http, grpc *http.Client }

func (c clients) report(request string) {
	status, rest, _ := strings.Cut(request, " ")
	url, body, _ := strings.Cut(rest, " ")
	start := time.Now()
	if err := c.send(status, url, body); err != nil {
		fmt.Println("failed", time.Since(start), url, err)
		return
	}
	fmt.Println("ok", time.Since(start), url)
}

func (c clients) send(status, url, body string) error {
	var resp *http.Response
	var err error
	switch target, isGRPC := strings.CutPrefix(url, "grpc://"); {
	case isGRPC:
		frame := append([]byte{0, 0, 0, 0, byte(2 + len(body)), 0x0a, byte(len(body))}, body...)
		resp, err = c.grpc.Post("http://"+target, "application/grpc", bytes.NewReader(frame))
	case body != "":
		resp, err = c.http.Post(url, "application/json", strings.NewReader(body))
	default:
		resp, err = c.http.Get(url)
	}
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	answer, err := io.ReadAll(resp.Body)
	grpcStatus := resp.Header.Get("Grpc-Status") + resp.Trailer.Get("Grpc-Status")
	switch {
	case err != nil:
		return err
	case strconv.Itoa(resp.StatusCode) != status:
		return errors.New(resp.Status)
	case grpcStatus != "" && grpcStatus != "0":
		return errors.New("gRPC status " + grpcStatus)
	case bytes.HasPrefix(answer, []byte(`{"errors"`)): // GraphQL
		return fmt.Errorf("%.200s", answer)
	}
	return nil
}
