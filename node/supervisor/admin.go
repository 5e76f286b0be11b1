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
	"time"

	"github.com/prometheus/common/expfmt"

	"trivet/node/ipc"
)

const (
	// adminFile, in the state directory, holds the admin listener's address.
	adminFile = "admin.addr"
	// adminTimeout bounds reading a request and writing its response.
	adminTimeout = 5 * time.Second
)

// adminServer serves health checks and metrics over HTTP.
type adminServer struct {
	server *http.Server
	ln     net.Listener
	file   string
	done   chan struct{}
}

// disabledAdmin returns an adminServer without a listener.
func disabledAdmin() *adminServer { return &adminServer{done: make(chan struct{})} }

// openAdmin listens on cfg.Admin, or reuses inherited if it is not nil.
func openAdmin(cfg *DaemonConfig, inherited net.Listener, sup *Supervisor) (*adminServer, error) {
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
		if err := sup.Ready(); err != nil {
			http.Error(w, err.Error(), http.StatusServiceUnavailable)
			return
		}
		fmt.Fprintln(w, "ok")
		if warning := sup.Warning(); warning != "" {
			fmt.Fprintln(w, warning)
		}
	})
	mux.HandleFunc("GET /metrics", func(w http.ResponseWriter, r *http.Request) {
		var out bytes.Buffer
		if err := ipc.WriteMetrics(&out, cfg.Registry); err != nil {
			http.Error(w, err.Error(), http.StatusInternalServerError)
			return
		}
		out.Write(sup.Metrics(r.Context()))
		w.Header().Set("Content-Type", string(expfmt.NewFormat(expfmt.TypeTextPlain)))
		_, _ = out.WriteTo(w) // the client has disconnected
	})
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
