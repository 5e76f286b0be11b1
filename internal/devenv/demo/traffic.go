//go:build linux

package demo

import (
	"context"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"strings"
	"sync"
	"time"

	"trivet/internal/devenv"
)

const requestTimeout = 5 * time.Second

// request is the outcome of one HTTP request to the workload.
type request struct {
	start, end time.Time
	// backend is backendApp or backendLocal, or empty on error.
	backend string
	err     error
}

func newHTTPClient() *http.Client {
	return &http.Client{Timeout: requestTimeout, Transport: &http.Transport{
		// Intercepts apply to new connections, so do not reuse any.
		DisableKeepAlives: true,
		DialContext:       (&net.Dialer{Timeout: requestTimeout}).DialContext,
	}}
}

// sendRequest sends one request and identifies the backend that served it.
func sendRequest(ctx context.Context, hc *http.Client, url string) request {
	r := request{start: time.Now()}
	body, err := get(ctx, hc, url, nil)
	r.end, r.err = time.Now(), err
	switch {
	case strings.HasPrefix(body, devenv.SampleAnswer):
		r.backend = backendApp
	case strings.HasPrefix(body, backendLocal):
		r.backend = backendLocal
	case err == nil:
		r.err = fmt.Errorf("unexpected response %q", body)
	}
	return r
}

const (
	backendApp   = "app"
	backendLocal = "local"
)

func get(ctx context.Context, hc *http.Client, url string, header http.Header) (string, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return "", err
	}
	maps.Copy(req.Header, header)
	resp, err := hc.Do(req)
	if err != nil {
		return "", err
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(io.LimitReader(resp.Body, 1<<16))
	return string(body), err
}

// A load sends concurrent requests until it is stopped.
type load struct {
	cancel context.CancelFunc
	wg     sync.WaitGroup

	mu  sync.Mutex
	all []request
}

const loadWorkers = 4

func startLoad(urls []string) *load {
	ctx, cancel := context.WithCancel(context.Background())
	l := &load{cancel: cancel}
	for i := range loadWorkers {
		url := urls[i%len(urls)]
		l.wg.Go(func() {
			hc := newHTTPClient()
			for ctx.Err() == nil {
				// Let the last request finish, so that stopping is not counted as a
				// failure.
				r := sendRequest(context.WithoutCancel(ctx), hc, url)
				l.mu.Lock()
				l.all = append(l.all, r)
				l.mu.Unlock()
			}
		})
	}
	return l
}

// count returns the number of requests that started after the given time and were
// served by backend.
func (l *load) count(backend string, after time.Time) int {
	l.mu.Lock()
	defer l.mu.Unlock()
	n := 0
	for _, r := range l.all {
		if r.backend == backend && r.err == nil && r.start.After(after) {
			n++
		}
	}
	return n
}

// stop ends the load and returns every request.
func (l *load) stop() []request {
	l.cancel()
	l.wg.Wait()
	return l.all
}

// serveLocal starts an HTTP server that stands in for a developer's process. Its
// responses start with name.
func serveLocal(name string) (addr string, stop func(), err error) {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return "", nil, err
	}
	srv := &http.Server{ReadHeaderTimeout: requestTimeout, Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if strings.HasSuffix(r.URL.Path, downloadPath) {
			serveDownload(w)
			return
		}
		body, _ := io.ReadAll(io.LimitReader(r.Body, 1<<16)) // the caller checks the echo
		fmt.Fprintf(w, "%s, %s %s %s\n", name, r.Method, r.URL.Path, body)
	})}
	done := make(chan struct{})
	go func() { defer close(done); _ = srv.Serve(ln) }()
	return ln.Addr().String(), func() { srv.Close(); <-done }, nil
}
