package limit

import (
	"net"
	"net/http"
	"net/netip"
	"time"

	"trivet/internal/runtime/panics"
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

// Rate (per second) and burst of the scrapes from one address. Gathering takes milliseconds, which
// is far more than a request costs its sender.
const scrapeRate, scrapeBurst = 10, 10

// NewAdminServer returns an HTTP server that bounds the size and duration of requests, and the rate
// of scrapes. A response may take 10 seconds, the default scrape timeout of Prometheus.
func NewAdminServer(handler http.Handler) *http.Server {
	scrapes := NewPacer[netip.Addr](scrapeRate, scrapeBurst)
	paced := func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/metrics" {
			remote, _ := netip.ParseAddrPort(r.RemoteAddr) // other kinds of address share a rate
			if err := scrapes.Wait(r.Context(), Source(net.TCPAddrFromAddrPort(remote))); err != nil {
				http.Error(w, err.Error(), http.StatusTooManyRequests)
				return
			}
		}
		handler.ServeHTTP(w, r)
	}
	return &http.Server{
		Handler: panics.Handler(http.HandlerFunc(paced)), ReadTimeout: 5 * time.Second, WriteTimeout: 10 * time.Second,
		IdleTimeout: time.Minute, MaxHeaderBytes: adminHeaderBytes,
	}
}
