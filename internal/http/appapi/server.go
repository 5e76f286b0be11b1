package appapi

import (
	"context"
	"encoding/json"
	"errors"
	"log/slog"
	"net"
	"net/http"
	"strconv"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/time/rate"

	"trivet/internal/runtime/panics"
	"trivet/internal/timing/retry"
)

// The limits of one call to Serve. Its callers are not trusted.
const (
	// maxConns bounds the connections, give or take one for each listener. Further connections wait in the backlog.
	maxConns = 128
	// maxKeptAlive leaves room below maxConns, so that idle connections delay no new connection.
	maxKeptAlive = maxConns / 2
	// maxRequestBytes bounds the head of a request, and its body.
	maxRequestBytes = 32 << 10
	// maxRate bounds the requests and new connections per second. The excess is delayed.
	maxRate = 10_000

	requestTimeout = 10 * time.Second
	idleTimeout    = time.Minute
	// stopTimeout is how long open requests may take once Serve must return, and stopPoll
	// the interval at which it checks for them.
	stopTimeout, stopPoll = time.Second, 5 * time.Millisecond
)

type server struct {
	lookup  func(*Message) Info
	limiter *rate.Limiter
	conns   atomic.Int64
	// closed is signaled when a connection closes.
	closed chan struct{}
}

// Serve answers requests with the results of lookup, which it calls concurrently, until
// ctx is done or a listener fails. It closes the listeners, and returns nil in the first case.
func Serve(ctx context.Context, lookup func(*Message) Info, listeners ...net.Listener) error {
	s := &server{lookup: lookup, limiter: rate.NewLimiter(maxRate, maxConns), closed: make(chan struct{}, len(listeners))}
	group, serving := errgroup.WithContext(ctx)
	srv := &http.Server{
		Handler: http.MaxBytesHandler(panics.Handler(s), maxRequestBytes), MaxHeaderBytes: maxRequestBytes,
		ConnState:   func(_ net.Conn, state http.ConnState) { s.trackConn(serving, state) },
		ReadTimeout: requestTimeout, WriteTimeout: requestTimeout, IdleTimeout: idleTimeout, DisableGeneralOptionsHandler: true,
		ErrorLog: slog.NewLogLogger(slog.DiscardHandler, slog.LevelError),
	}
	for _, ln := range listeners {
		context.AfterFunc(serving, func() { _ = ln.Close() })
		group.Go(func() error { return srv.Serve(ln) })
	}
	err := group.Wait()
	if ctx.Err() != nil {
		err = nil
	}

	// Shutdown would drop the connections that are accepted but whose request is unread.
	srv.SetKeepAlivesEnabled(false)
	stopping, cancel := context.WithTimeout(context.WithoutCancel(ctx), stopTimeout)
	defer cancel()
	for s.conns.Load() > 0 {
		if retry.Sleep(stopping, stopPoll) != nil {
			break
		}
	}
	return errors.Join(err, srv.Close())
}

// trackConn runs in the accept loop for a new connection, so its waits slow that down.
func (s *server) trackConn(ctx context.Context, state http.ConnState) {
	switch state {
	case http.StateNew:
		for s.conns.Load() >= maxConns && ctx.Err() == nil {
			select {
			case <-s.closed:
			case <-ctx.Done():
			}
		}
		s.conns.Add(1)
		s.throttle()
	case http.StateClosed:
		s.conns.Add(-1)
		select {
		case s.closed <- struct{}{}:
		default: // every listener has a signal pending
		}
	}
}

// throttle enforces maxRate. The wait is short, because maxConns bounds the waiters.
func (s *server) throttle() { time.Sleep(s.limiter.Reserve().Delay()) }

// ServeHTTP accepts any method, as Telepresence does.
func (s *server) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	s.throttle()
	if s.conns.Load() > maxKeptAlive {
		w.Header().Set("Connection", "close")
	}
	switch r.URL.Path {
	case "/consume-here":
		s.answer(w, r, func(info Info) any { return info.Intercepted == info.ClientSide })
	case "/intercept-info":
		s.answer(w, r, func(info Info) any { return info })
	case "/healthz":
	default:
		http.NotFound(w, r)
	}
}

// answer responds with a view of the Info of the message that r describes.
func (s *server) answer(w http.ResponseWriter, r *http.Request, view func(Info) any) {
	var port uint64
	if text := r.FormValue("containerPort"); text != "" {
		var err error
		port, err = strconv.ParseUint(text, 10, 16)
		if err != nil {
			writeJSON(w, http.StatusBadRequest, map[string]string{"error": "containerPort: " + err.Error()})
			return
		}
	}
	writeJSON(w, http.StatusOK, view(s.lookup(NewMessage(r.FormValue("path"), uint16(port), r.Header))))
}

// writeJSON adds no newline, because applications compare the body with "true".
func writeJSON(w http.ResponseWriter, status int, v any) {
	body, _ := json.Marshal(v) // booleans and strings cannot fail
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	_, _ = w.Write(body) // the caller has gone
}
