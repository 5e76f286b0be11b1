package inspector

import (
	"bytes"
	"compress/gzip"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"trivet/client/capture"
	"trivet/internal/http/httpwatch"
	"trivet/local/runsession/localapi"
	"trivet/test/kit/wait"
)

type ignore struct{}

func (ignore) Classify(bool)              {}
func (ignore) Record(*httpwatch.Exchange) {}

type received struct {
	*http.Request
	body string
}

// A fixture is a capture behind its socket, and a local process on a Unix socket.
type fixture struct {
	*testing.T
	store    *capture.Store
	origin   capture.Origin
	dir, run string
	stop     func() // ends the capturing process
	received chan received
}

func newFixture(t *testing.T) *fixture {
	f := &fixture{T: t, dir: t.TempDir(), received: make(chan received, 2*maxReplays)}
	socket := filepath.Join(f.dir, "s")
	f.origin = capture.Origin{
		Destination: capture.Destination{Workload: "web", Port: 1},
		Intercept:   "api",
		Network:     "unix",
		Address:     socket,
		Dial:        func(context.Context) (net.Conn, error) { return net.Dial("unix", socket) },
	}
	ln, err := net.Listen("unix", socket)
	if err != nil {
		t.Fatal(err)
	}
	local := &http.Server{Handler: f, Protocols: new(http.Protocols)}
	local.Protocols.SetHTTP1(true)
	local.Protocols.SetUnencryptedHTTP2(true)
	go func() { _ = local.Serve(ln) }()
	t.Cleanup(func() { _ = local.Close() })

	f.start(new(capture.Store))
	return f
}

// start starts a process that intercepts f.origin.
func (f *fixture) start(store *capture.Store) {
	mux, origin := http.NewServeMux(), f.origin
	stopSaving := Register(mux, Config{
		StateDir: f.dir, Store: store, Origins: func() []capture.Origin { return []capture.Origin{origin} }, Warn: func(err error) { f.Error(err) },
	})
	stopServing, err := localapi.Serve(f.dir, mux)
	if err != nil {
		f.Fatal(err)
	}
	f.store, f.stop = store, sync.OnceFunc(func() { stopSaving(); stopServing() })
	f.Cleanup(f.stop)
	f.run = f.open().Processes[0].Run
}

func (f *fixture) open() *History {
	f.Helper()
	var h *History
	wait.For(f, time.Minute, "all processes answer", func() error {
		h = Open(f.Context(), f.dir)
		return errors.Join(h.Errors...)
	})
	return h
}

func (f *fixture) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	body, _ := io.ReadAll(r.Body)
	f.received <- (received{r.Clone(r.Context()), string(body)})
	if r.URL.Path == "/hang" {
		<-r.Context().Done()
	}
	w.Header().Set("Location", "/next")
	w.WriteHeader(http.StatusFound)
	fmt.Fprint(w, "you sent ", r.Header.Get("Authorization"))
}

// add captures an HTTP/1 exchange and returns its ID.
func (f *fixture) add(request, response string) string {
	c := httpwatch.New(ignore{})
	c.SetRecorder(f.store.NewRecorder(f.origin))
	c.Input([]byte(request))
	c.Output([]byte(response))
	c.Close(true)
	all := f.store.List()
	return formatID(f.run, all[len(all)-1].ID)
}

// must panics on an error.
func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

func (f *fixture) get(id string) Detail { return must(f.open().Get(id, false)) }

func (f *fixture) list(filter string) []Summary {
	return must(f.open().List(f.Context(), filter)).Matches
}

func (f *fixture) replay(id string) (received, Detail) {
	f.Helper()
	replayed := must(f.open().Replay(f.Context(), id))
	wait.Until(f, "the replay ends", func() bool { return !f.get(replayed).Pending })
	d := f.get(replayed)
	if d.ReplayOf != id || d.Aborted || d.Status != http.StatusFound || len(f.received) != 1 {
		f.Fatalf("replay = %+v after %d requests, want one complete redirect", d, len(f.received))
	}
	return <-f.received, d
}

// post returns a request. header is empty or ends in CRLF.
func post(target, header, body string) string {
	return fmt.Sprintf("POST %s HTTP/1.1\r\nHost: api\r\n%sContent-Length: %d\r\n\r\n%s", target, header, len(body), body)
}

func compress[W io.WriteCloser](newWriter func(io.Writer) W, s string) string {
	var out bytes.Buffer
	w := newWriter(&out)
	_, _ = io.WriteString(w, s)
	_ = w.Close()
	return out.String()
}

func gzipped(s string) string { return compress(gzip.NewWriter, s) }
