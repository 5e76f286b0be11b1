//go:build linux

package devenv

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	"trivet/internal/sys/cgroup"
	"trivet/internal/sys/netns"
)

const (
	sampleHeaderTimeout   = 10 * time.Second
	sampleShutdownTimeout = 5 * time.Second
	sampleMaxBody         = 1 << 30
)

// SampleAnswer is the prefix of the sample's responses.
const SampleAnswer = "sample app"

// RunSample runs the workload of tests and benchmarks, an HTTP/1 and h2c server, until ctx is
// done. It describes each request in its response, echoes the body of POST /echo and serves the
// gRPC health service. If set, nsPath is the network namespace to listen in.
func RunSample(ctx context.Context, nsPath, address string) error {
	ln, err := sampleListener(ctx, nsPath, address)
	if err != nil {
		return fmt.Errorf("sample: %w", err)
	}
	mux := http.NewServeMux()
	mux.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprintf(w, "%s, process %d, %s %s from %s\n", SampleAnswer, os.Getpid(), r.Method, r.URL.Path, r.RemoteAddr)
	})
	mux.HandleFunc("POST /echo", func(w http.ResponseWriter, r *http.Request) {
		// The caller can detect a truncated response.
		_, _ = io.Copy(w, http.MaxBytesReader(w, r.Body, sampleMaxBody))
	})
	mux.HandleFunc("POST /order", serveOrder)
	rpc := grpc.NewServer()
	healthpb.RegisterHealthServer(rpc, health.NewServer())
	mux.Handle("/grpc.health.v1.Health/", rpc)
	srv := &http.Server{Handler: mux, ReadHeaderTimeout: sampleHeaderTimeout, Protocols: new(http.Protocols)}
	srv.Protocols.SetHTTP1(true)
	srv.Protocols.SetUnencryptedHTTP2(true)
	stop := context.AfterFunc(ctx, func() {
		sctx, cancel := context.WithTimeout(context.Background(), sampleShutdownTimeout)
		defer cancel()
		if err := srv.Shutdown(sctx); err != nil {
			srv.Close()
		}
	})
	defer stop()
	if err := srv.Serve(ln); !errors.Is(err, http.ErrServerClosed) {
		return fmt.Errorf("sample: %w", err)
	}
	return nil
}

// serveOrder fails for a quantity of 0, as a handler that divides by it would.
func serveOrder(w http.ResponseWriter, r *http.Request) {
	if r.FormValue("quantity") == "0" {
		http.Error(w, "internal error", http.StatusInternalServerError)
		return
	}
	fmt.Fprintf(w, "%s, order accepted\n", SampleAnswer)
}

func sampleListener(ctx context.Context, nsPath, address string) (net.Listener, error) {
	if nsPath == "" {
		return net.Listen("tcp", address)
	}
	ns, err := netns.Open(nsPath)
	if err != nil {
		return nil, err
	}
	defer ns.Close()
	return netns.Listen(ctx, ns, "tcp", address)
}

// JoinCgroup moves this process into the named cgroup, which it creates if necessary. Like a
// container, a sample needs its own cgroup for source addresses to be preserved.
func JoinCgroup(group string) error {
	dir, err := cgroup.Make(group)
	if err != nil {
		return err
	}
	defer dir.Close()
	return cgroup.Join(dir)
}
