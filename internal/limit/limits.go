package limit

import (
	"net"
	"net/http"
	"net/netip"
	"time"
)

// MaxAdminConns is the limit for an admin port, which serves a few probes and scrapers.
const MaxAdminConns = 256

// MaxHeaderBytes limits the headers of an unauthenticated request. It fits a large bearer
// token; gRPC's default is 16 MiB.
const MaxHeaderBytes = 64 << 10

// adminHeaderBytes is smaller, because an admin port reads no token.
const adminHeaderBytes = 8 << 10

// PrefaceTimeout limits the wait for the first bytes of a gRPC connection. A gRPC server
// cannot stop during that wait, which is two minutes by default.
const PrefaceTimeout = 10 * time.Second

// An admin port starts at most one scrape and one other request in these intervals.
const scrapeInterval, probeInterval = 100 * time.Millisecond, time.Millisecond

// NewAdminServer returns an HTTP server that bounds the size, duration and rate of requests.
// Source addresses take turns. A response may take 10 seconds, the default scrape timeout of
// Prometheus.
func NewAdminServer(handler http.Handler) *http.Server {
	scrapes, probes := NewTurns[netip.Addr](1), NewTurns[netip.Addr](1)
	paced := func(w http.ResponseWriter, r *http.Request) {
		turns, interval := probes, probeInterval
		if r.URL.Path == "/metrics" {
			turns, interval = scrapes, scrapeInterval
		}
		remote, _ := netip.ParseAddrPort(r.RemoteAddr) // other kinds of address share a turn
		if turns.Acquire(r.Context(), Source(net.TCPAddrFromAddrPort(remote))) != nil {
			return // the caller has gone
		}
		time.AfterFunc(interval, turns.Release)
		handler.ServeHTTP(w, r)
	}
	return &http.Server{
		Handler: http.HandlerFunc(paced), ReadTimeout: 5 * time.Second, WriteTimeout: 10 * time.Second, IdleTimeout: time.Minute, MaxHeaderBytes: adminHeaderBytes,
	}
}
