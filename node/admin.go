package node

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/common/expfmt"

	"trivet/node/supervisor"
)

const (
	// adminFile, in the state directory, holds the admin listener's address.
	adminFile = "admin.addr"
	// queryTimeout bounds a request to one child, so that a hung child does not hide
	// the others.
	metricsTimeout = time.Second
	adminTimeout   = 5 * time.Second
)

// adminServer serves health checks and metrics over HTTP.
type adminServer struct {
	server *http.Server
	ln     net.Listener
	file   string
	done   chan struct{}
}

// metrics are those of the holder and of the processes that it keeps.
type metrics struct {
	own       *prometheus.Registry
	processes []func(context.Context) ([]byte, error)
}

// disabledAdmin returns an adminServer without a listener.
func disabledAdmin() *adminServer { return &adminServer{done: make(chan struct{})} }

// openAdmin listens on cfg.Admin, or reuses inherited if it is not nil.
func openAdmin(cfg *Config, inherited net.Listener, h *supervisor.Supervisor, shown *metrics) (*adminServer, error) {
	a := disabledAdmin()
	if cfg.Admin == "" {
		return a, nil
	}
	ln := inherited
	if ln == nil {
		var err error
		if ln, err = net.Listen("tcp", cfg.Admin); err != nil {
			return nil, fmt.Errorf("open admin listener: %w", err)
		}
	}
	a.ln, a.file = ln, filepath.Join(cfg.StateDir, adminFile)
	if err := os.WriteFile(a.file, []byte(ln.Addr().String()+"\n"), 0o644); err != nil {
		ln.Close()
		return nil, fmt.Errorf("write admin address: %w", err)
	}
	mux := http.NewServeMux()
	mux.HandleFunc("GET /livez", func(w http.ResponseWriter, _ *http.Request) { fmt.Fprintln(w, "ok") })
	mux.HandleFunc("GET /readyz", func(w http.ResponseWriter, _ *http.Request) {
		if err := h.Ready(); err != nil {
			http.Error(w, err.Error(), http.StatusServiceUnavailable)
			return
		}
		fmt.Fprintln(w, "ok")
		if notice := h.Warning(); notice != "" {
			fmt.Fprintln(w, notice)
		}
	})
	mux.HandleFunc("GET /metrics", shown.serve)
	a.server = &http.Server{
		Handler: mux, ReadHeaderTimeout: adminTimeout, ReadTimeout: adminTimeout,
		WriteTimeout: adminTimeout, IdleTimeout: time.Minute, MaxHeaderBytes: 16 << 10,
	}
	return a, nil
}

// serve blocks until close is called or the listener fails.
func (a *adminServer) serve(logger *slog.Logger) error {
	if a.server == nil {
		<-a.done
		return nil
	}
	logger.Info("admin server listening", "address", a.ln.Addr().String())
	if err := a.server.Serve(a.ln); !errors.Is(err, http.ErrServerClosed) {
		return fmt.Errorf("serve admin listener: %w", err)
	}
	return nil
}

func (a *adminServer) close() error {
	close(a.done)
	if a.server == nil {
		return nil
	}
	return errors.Join(a.server.Close(), os.Remove(a.file))
}

// serve writes the metrics of all processes. Their names differ, so one text after
// the other is a valid whole.
func (m *metrics) serve(w http.ResponseWriter, r *http.Request) {
	var out bytes.Buffer
	if err := writeMetrics(&out, m.own); err != nil {
		http.Error(w, err.Error(), http.StatusInternalServerError)
		return
	}
	for _, ask := range m.processes {
		ctx, cancel := context.WithTimeout(r.Context(), metricsTimeout)
		// Without them the others' are still true, and say what is wrong.
		if data, err := ask(ctx); err == nil {
			out.Write(data)
		}
		cancel()
	}
	w.Header().Set("Content-Type", string(expfmt.NewFormat(expfmt.TypeTextPlain)))
	_, _ = out.WriteTo(w) // who asked is gone
}
