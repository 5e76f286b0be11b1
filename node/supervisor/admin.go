//go:build linux

package supervisor

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
	"github.com/prometheus/common/expfmt"

	"trivet/internal/limit"
	"trivet/internal/sys/sockutil"
	"trivet/internal/timing/retry"
	"trivet/node/ipc"
)

const (
	// adminFile, in the state directory, holds the admin listener's address.
	adminFile = "admin.addr"
	// adminWait is how long a daemon waits after a reload for its predecessor to free that address.
	adminWait = 5 * time.Second
)

// startAdmin serves health checks and metrics, if they are enabled, until stop is called.
func (d *daemon) startAdmin(ctx context.Context) (stop func(), err error) {
	if d.cfg.Admin == "" {
		return func() {}, nil
	}
	ln, err := d.listenAdmin(ctx)
	if err != nil {
		return nil, fmt.Errorf("open admin listener: %w", err)
	}
	address := ln.Addr().String()
	if err := os.WriteFile(filepath.Join(d.cfg.StateDir, adminFile), []byte(address+"\n"), 0o644); err != nil {
		d.logger.Warn("failed to record the admin address; the node runs without that file", "err", err)
	}
	mux := http.NewServeMux()
	mux.HandleFunc("GET /livez", func(w http.ResponseWriter, _ *http.Request) { fmt.Fprintln(w, "ok") })
	mux.HandleFunc("GET /readyz", d.serveReadiness)
	mux.HandleFunc("GET /metrics", d.serveMetrics)
	evicted := promauto.With(d.cfg.Registry).NewCounter(prometheus.CounterOpts{
		Name: "trivet_node_admin_evicted_total", Help: "Connections to the admin port closed to make room for newer ones.",
	})
	server, done := limit.NewAdminServer(mux), make(chan struct{})
	go func() {
		defer close(done)
		if err := server.Serve(limit.NewAdminPort(evicted.Inc).Wrap(ln)); !errors.Is(err, http.ErrServerClosed) {
			d.logger.Error("admin listener failed; health checks and metrics are unavailable", "err", err)
		}
	}()
	d.logger.Info("admin server listening", "address", address)
	return func() {
		_ = server.Close() // Serve has logged a broken listener
		<-done
	}, nil
}

func (d *daemon) listenAdmin(ctx context.Context) (net.Listener, error) {
	ctx, cancel := context.WithTimeout(ctx, adminWait)
	defer cancel()
	for {
		ln, err := sockutil.Listen(d.cfg.Admin)
		// Only a reload's predecessor is about to free the address.
		if err == nil || d.parent == nil || retry.Sleep(ctx, adminWait/100) != nil {
			return ln, err
		}
	}
}

func (d *daemon) serveReadiness(w http.ResponseWriter, _ *http.Request) {
	if d.standby.Load() {
		// A rollback deletes the newer pod only while this one is ready.
		fmt.Fprintln(w, "ok\nstanding by: a newer instance serves the node")
		return
	}
	sup := d.current.Load()
	if sup == nil {
		http.Error(w, "waiting for the process that has locked the state directory", http.StatusServiceUnavailable)
		return
	}
	if err := sup.Ready(); err != nil {
		http.Error(w, err.Error(), http.StatusServiceUnavailable)
		return
	}
	fmt.Fprintln(w, "ok")
	if warning := sup.Warning(); warning != "" {
		fmt.Fprintln(w, warning)
	}
}

func (d *daemon) serveMetrics(w http.ResponseWriter, r *http.Request) {
	var out bytes.Buffer
	registries := prometheus.Gatherers{d.cfg.Registry}
	// Without an active process, the supervisor's gauges would look like an outage.
	if sup := d.current.Load(); sup != nil && !d.standby.Load() {
		registries = append(registries, sup.cfg.Registry)
		out.Write(sup.Metrics(r.Context()))
	}
	if err := ipc.WriteMetrics(&out, registries); err != nil {
		http.Error(w, err.Error(), http.StatusInternalServerError)
		return
	}
	w.Header().Set("Content-Type", string(expfmt.NewFormat(expfmt.TypeTextPlain)))
	_, _ = out.WriteTo(w) // the client has disconnected
}
