//go:build linux

package ipc

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/common/expfmt"

	"trivet/internal/runtime/panics"
	"trivet/internal/sys/sockutil"
)

const (
	// maxPipeBytes limits a response that is sent through a pipe.
	maxPipeBytes = 16 << 20
	// pipeWriteTimeout protects the writer from a requester that stops reading.
	pipeWriteTimeout = time.Second
)

// Metrics returns the child's metrics in the Prometheus text format.
func (s *Server) Metrics(ctx context.Context) ([]byte, error) {
	data, err := s.query(ctx, &message{Kind: kindMetrics})
	// Half a line would invalidate the metrics of the other processes too.
	if err == nil && len(data) > 0 && data[len(data)-1] != '\n' {
		return nil, errors.New("metrics request: truncated response")
	}
	return data, err
}

// Inspect returns the result of the child's inspector; see Client.SetInspector.
func (s *Server) Inspect(ctx context.Context) (json.RawMessage, error) {
	data, err := s.query(ctx, &message{Kind: kindInspect})
	if err != nil {
		return nil, err
	}
	if !json.Valid(data) {
		return nil, errors.New("inspect request: truncated response")
	}
	return data, nil
}

func (s *Server) query(ctx context.Context, m *message) ([]byte, error) {
	s.mu.Lock()
	welcomed := s.welcomed
	s.mu.Unlock()
	if !welcomed {
		return nil, fmt.Errorf("%s request: process is still starting", m.Kind)
	}
	return s.conn.readPipe(ctx, m)
}

// SetInspector registers a function whose JSON-encoded result is reported as this
// child's Process.Snapshot. Run calls it, so it must not block.
func (c *Client) SetInspector(f func() any) { c.inspector.Store(&f) }

func (c *Client) writeSnapshot(w io.Writer) error {
	var snapshot any
	if f := c.inspector.Load(); f != nil {
		snapshot = (*f)()
	}
	return json.NewEncoder(w).Encode(snapshot)
}

// Processes describes all children of the supervisor, including the caller.
func (c *Client) Processes(ctx context.Context) ([]Process, error) {
	c.listing.Lock()
	defer c.listing.Unlock()
	data, err := c.conn.readPipe(ctx, &message{Kind: kindProcesses})
	if err != nil {
		return nil, err
	}
	var list []Process
	if err := json.Unmarshal(data, &list); err != nil {
		return nil, fmt.Errorf("decode process list: %w", err)
	}
	return list, nil
}

// readPipe sends a request with the write end of a pipe and returns the data that
// the peer writes to it.
func (c *conn) readPipe(ctx context.Context, m *message) ([]byte, error) {
	r, w, err := os.Pipe()
	if err != nil {
		return nil, fmt.Errorf("%s request: %w", m.Kind, err)
	}
	defer r.Close()
	err = c.write(m, []*os.File{w})
	w.Close()
	if err != nil {
		return nil, err
	}
	// A hung peer never closes its end.
	stop := context.AfterFunc(ctx, func() { _ = r.SetReadDeadline(time.Now()) })
	defer stop()
	data, err := io.ReadAll(io.LimitReader(r, maxPipeBytes))
	if err != nil {
		return nil, fmt.Errorf("%s request: %w", m.Kind, cmp.Or(ctx.Err(), err))
	}
	return data, nil
}

// writePipe responds to readPipe and closes the request's files. On failure the
// requester gets a truncated response.
func writePipe(files []*os.File, write func(io.Writer) error) {
	defer sockutil.CloseFiles(files)
	defer panics.Recover(nil)
	var buf bytes.Buffer
	if len(files) != 1 || write(&buf) != nil {
		return
	}
	_ = files[0].SetWriteDeadline(time.Now().Add(pipeWriteTimeout))
	_, _ = buf.WriteTo(files[0])
}

// WriteMetrics writes registry in the Prometheus text format.
func WriteMetrics(w io.Writer, registry prometheus.Gatherer) error {
	families, err := registry.Gather()
	if err != nil {
		return fmt.Errorf("collect metrics: %w", err)
	}
	enc := expfmt.NewEncoder(w, expfmt.NewFormat(expfmt.TypeTextPlain))
	for _, f := range families {
		if err := enc.Encode(f); err != nil {
			return fmt.Errorf("write metrics: %w", err)
		}
	}
	return nil
}
