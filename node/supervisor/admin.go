//go:build linux

package supervisor

import (
	"bytes"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"os"
	"path/filepath"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
	"github.com/prometheus/common/expfmt"

	"trivet/internal/limit"
	"trivet/internal/sys/tcplisten"
	"trivet/node/ipc"
)

// adminFile, in the state directory, holds the admin listener's address.
const adminFile = "admin.addr"

// adminServer serves health checks and metrics over HTTP.
type adminServer struct {
	server *http.Server
	ln     net.Listener
	conns  *limit.Port
	file   string
	done   chan struct{}
	// sharesFile is set if another instance may have overwritten file.
	sharesFile bool
}

// disabledAdmin returns an adminServer without a listener.
func disabledAdmin() *adminServer { return &adminServer{done: make(chan struct{})} }

// openAdmin listens on the admin address, unless a listener was inherited.
func (d *daemon) openAdmin() (*adminServer, error) {
	cfg := d.cfg
	a := disabledAdmin()
	if cfg.Admin == "" {
		return a, nil
	}
	ln := d.admin
	if ln == nil {
		var err error
		if ln, err = tcplisten.Listen(cfg.Admin); err != nil {
			return nil, fmt.Errorf("open admin listener: %w", err)
		}
	}
	a.ln, a.file = ln, filepath.Join(cfg.StateDir, adminFile)
	a.sharesFile = cfg.Instance != ""
	if err := os.WriteFile(a.file, []byte(ln.Addr().String()+"\n"), 0o644); err != nil {
		d.logger.Warn("failed to record the admin address; the node runs without that file", "err", err)
	}
	mux := http.NewServeMux()
	mux.HandleFunc("GET /livez", func(w http.ResponseWriter, _ *http.Request) { fmt.Fprintln(w, "ok") })
	mux.HandleFunc("GET /readyz", d.serveReadiness)
	mux.HandleFunc("GET /metrics", d.serveMetrics)
	evicted := promauto.With(cfg.Registry).NewCounter(prometheus.CounterOpts{
		Name: "trivet_node_admin_evicted_total", Help: "Connections to the admin port closed to make room for newer ones.",
	})
	a.server, a.conns = limit.NewAdminServer(mux), limit.NewAdminPort(evicted.Inc)
	return a, nil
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

// serve blocks until close is called or the listener fails.
func (a *adminServer) serve(logger *slog.Logger) error {
	if a.server == nil {
		<-a.done
		return nil
	}
	logger.Info("admin server listening", "address", a.ln.Addr().String())
	if err := a.server.Serve(a.conns.Wrap(a.ln)); !errors.Is(err, http.ErrServerClosed) {
		return fmt.Errorf("serve admin listener: %w", err)
	}
	return nil
}

func (a *adminServer) close() error {
	close(a.done)
	if a.server == nil {
		return nil
	}
	if a.sharesFile {
		return a.server.Close()
	}
	return errors.Join(a.server.Close(), os.RemoveAll(a.file))
}
