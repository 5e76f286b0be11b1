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
	// adminFile is where the address of the admin listener is kept, in the
	// state directory.
	adminFile = "admin.addr"
	// metricsTimeout is how long a process may take to hand in its metrics; one
	// that hangs must not take the others' along.
	metricsTimeout = time.Second
	adminTimeout   = 5 * time.Second
)

// admin is the listener for health and metrics. The zero value serves nothing.
type admin struct {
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

// noAdmin serves nothing until it is closed.
func noAdmin() *admin { return &admin{done: make(chan struct{})} }

// openAdmin opens the listener; had is one at the same address that is there already.
func openAdmin(cfg *Config, had net.Listener, h *supervisor.Holder, shown *metrics) (*admin, error) {
	a := noAdmin()
	if cfg.Admin == "" {
		return a, nil
	}
	ln := had
	if ln == nil {
		var err error
		if ln, err = net.Listen("tcp", cfg.Admin); err != nil {
			return nil, fmt.Errorf("open admin listener: %w", err)
		}
	}
	a.ln, a.file = ln, filepath.Join(cfg.StateDir, adminFile)
	if err := os.WriteFile(a.file, []byte(ln.Addr().String()+"\n"), 0o644); err != nil {
		ln.Close()
		return nil, fmt.Errorf("keep address of admin listener: %w", err)
	}
	mux := http.NewServeMux()
	mux.HandleFunc("GET /livez", func(w http.ResponseWriter, _ *http.Request) { fmt.Fprintln(w, "ok") })
	mux.HandleFunc("GET /readyz", func(w http.ResponseWriter, _ *http.Request) {
		if err := h.Ready(); err != nil {
			http.Error(w, err.Error(), http.StatusServiceUnavailable)
			return
		}
		fmt.Fprintln(w, "ok")
		if notice := h.Notice(); notice != "" {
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

// serve returns nil after close, or what broke the listener.
func (a *admin) serve(logger *slog.Logger) error {
	if a.server == nil {
		<-a.done
		return nil
	}
	logger.Info("admin listener is open", "address", a.ln.Addr().String())
	if err := a.server.Serve(a.ln); !errors.Is(err, http.ErrServerClosed) {
		return fmt.Errorf("serve admin listener: %w", err)
	}
	return nil
}

func (a *admin) close() error {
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
