//go:build linux

package shop

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/types/known/emptypb"

	"trivet/test/kit/kubetest"
)

// A Caller makes one request from inside the cluster, and returns the name of the pod or
// developer that answered it correctly. It is safe for concurrent use.
type Caller func(ctx context.Context) (server string, err error)

// A Request describes the requests of a [Caller]. They are POSTs, which nginx does not retry.
type Request struct {
	Service string
	// Path defaults to /order.
	Path string
	// Developer is the value of the header X-Dev, if any.
	Developer string
	// Direct requests bypass the ingress, each on a new connection.
	Direct bool
}

// HTTP returns a caller for one of the [Pooled] Services.
func (s *Shop) HTTP(r Request) Caller {
	client, address := s.pooling, s.addresses["ingress"]
	if r.Direct {
		client, address = s.direct, s.addresses[r.Service]
	}
	want := "tea"
	switch r.Path {
	case "":
		r.Path = "/order"
	case "/redis":
		want = "PONG"
	}
	return func(ctx context.Context) (string, error) {
		ctx, cancel := context.WithTimeout(ctx, timeout)
		defer cancel()
		req, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://"+address+r.Path, strings.NewReader(`{"product": 1}`))
		if err != nil {
			return "", err
		}
		req.Host = r.Service
		if r.Developer != "" {
			req.Header.Set("X-Dev", r.Developer)
		}
		resp, err := client.Do(req)
		if err != nil {
			return "", fmt.Errorf("%s: %w", r.Service, err)
		}
		defer resp.Body.Close()
		body, err := io.ReadAll(resp.Body)
		if err != nil {
			return "", fmt.Errorf("%s: %w", r.Service, err)
		}
		server, result, _ := strings.Cut(string(body), " ")
		if resp.StatusCode != http.StatusOK || result != want {
			return "", fmt.Errorf("%s: %s: %.80q", r.Service, resp.Status, body)
		}
		return server, nil
	}
}

// GRPC returns a caller for payments with a channel of its own, which closes with the test.
// developer is the value of the header X-Dev.
func (s *Shop) GRPC(t testing.TB, developer string) Caller {
	t.Helper()
	conn, err := grpc.NewClient("passthrough:///"+s.addresses["payments"], grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
			return s.cluster.Dialer(kubetest.Node1)(ctx, "tcp", address)
		}))
	must(t, err)
	t.Cleanup(func() { conn.Close() })
	return func(ctx context.Context) (string, error) {
		ctx, cancel := context.WithTimeout(metadata.AppendToOutgoingContext(ctx, "x-dev", developer), timeout)
		defer cancel()
		var header metadata.MD
		if err := conn.Invoke(ctx, "/sample.Sample/Echo", new(emptypb.Empty), new(emptypb.Empty), grpc.Header(&header)); err != nil {
			return "", fmt.Errorf("payments: %w", err)
		}
		return strings.Join(header.Get("served-by"), ","), nil
	}
}

// Customers returns the shop's ordinary callers: one gRPC channel, and two callers for each
// Service behind the ingress.
func (s *Shop) Customers(t testing.TB) []Caller {
	t.Helper()
	callers := []Caller{s.GRPC(t, "")}
	for _, service := range Pooled {
		call := s.HTTP(Request{Service: service})
		callers = append(callers, call, call)
	}
	return callers
}

// A Tally counts the requests of a [Load] that have ended.
type Tally struct {
	// Servers counts the correct answers by who gave them, and Failures the others by error.
	Servers, Failures map[string]int
}

// A Load repeats requests. It is safe for concurrent use.
type Load struct {
	mu    sync.Mutex
	tally Tally // guarded by mu
}

// loadInterval keeps the connections busy and leaves most of two cores to the test.
const loadInterval = 200 * time.Millisecond

// StartLoad calls each caller five times a second, one request at a time, until the test ends.
func StartLoad(t testing.TB, callers ...Caller) *Load {
	l := new(Load)
	l.Take()
	var loops sync.WaitGroup
	t.Cleanup(loops.Wait)
	ctx := t.Context()
	for _, call := range callers {
		loops.Go(func() {
			for tick := time.Tick(loadInterval); ctx.Err() == nil; <-tick {
				server, err := call(ctx)
				if ctx.Err() == nil {
					l.count(server, err)
				}
			}
		})
	}
	return l
}

func (l *Load) count(server string, err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if err != nil {
		l.tally.Failures[err.Error()]++
		return
	}
	l.tally.Servers[server]++
}

// Take returns the counts since the previous call.
func (l *Load) Take() Tally {
	l.mu.Lock()
	defer l.mu.Unlock()
	tally := l.tally
	l.tally = Tally{Servers: map[string]int{}, Failures: map[string]int{}}
	return tally
}
