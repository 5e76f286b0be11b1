// Package tunnel implements the "trivet tunnel" command.
package tunnel

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strconv"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"trivet/client"
	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/render"
	"trivet/internal/sockerr"
)

const (
	// tunnelAnswer bounds what a command that holds intercepts takes to answer.
	tunnelAnswer = 2 * time.Second
	// rateOver is the time over which rates are measured.
	rateOver = 500 * time.Millisecond
)

// tunnelView is a visitor's connection to a process of this user.
type tunnelView struct {
	Intercept  string    `json:"intercept"`
	Pid        int       `json:"pid"`
	Connection uint64    `json:"connection"`
	Protocol   string    `json:"protocol"`
	From       string    `json:"from"`
	To         string    `json:"to"`
	Path       string    `json:"path"`
	BeganAt    time.Time `json:"beganAt"`
	BytesIn    uint64    `json:"bytesIn"`
	BytesOut   uint64    `json:"bytesOut"`
	// BytesPerSecond is of both directions, over the last moment.
	BytesPerSecond uint64  `json:"bytesPerSecond"`
	Resumes        int     `json:"resumes"`
	StalledMs      float64 `json:"stalledMs"`
}

func viewTunnel(c client.Connection) tunnelView {
	return tunnelView{
		Intercept: c.Intercept, Pid: os.Getpid(), Connection: c.ID, Protocol: c.Protocol.String(), From: c.From.String(), To: c.To.String(),
		Path: c.Path, BeganAt: c.Began.UTC(), BytesIn: c.BytesIn, BytesOut: c.BytesOut, Resumes: c.Resumes,
		StalledMs: float64(c.Stalled.Microseconds()) / 1000,
	}
}

// tunnelsDir has a socket of each command that holds intercepts.
func tunnelsDir(a *cli.App) (string, error) {
	dir, err := a.StateDir()
	return filepath.Join(dir, "tunnels"), err
}

// Serve answers `trivet tunnel list` of this user until stop is called. The
// intercept does not depend on it.
func Serve(a *cli.App, s *client.Session) (stop func()) {
	ln, err := listenTunnels(a)
	if err != nil {
		slog.Debug("trivet tunnel list will not show this intercept", "err", err)
		return func() {}
	}
	var wg sync.WaitGroup
	wg.Go(func() {
		for {
			conn, err := ln.Accept()
			if err != nil {
				return
			}
			// One at a time: each is bounded.
			_ = conn.SetDeadline(time.Now().Add(tunnelAnswer))
			_ = json.NewEncoder(conn).Encode(cli.Map(s.Connections(), viewTunnel)) // who asked sees that it is cut off
			conn.Close()
		}
	})
	return func() { ln.Close(); wg.Wait() }
}

func listenTunnels(a *cli.App) (net.Listener, error) {
	dir, err := tunnelsDir(a)
	if err != nil {
		return nil, err
	}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, err
	}
	path := filepath.Join(dir, strconv.Itoa(os.Getpid())+".sock")
	if err := os.Remove(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	return net.Listen("unix", path)
}

// tunnels asks all commands that hold intercepts. A socket that nobody listens on is
// what a killed one has left, and goes.
func tunnels(ctx context.Context, a *cli.App) ([]tunnelView, error) {
	dir, err := tunnelsDir(a)
	if err != nil {
		return nil, err
	}
	paths, err := filepath.Glob(filepath.Join(dir, "*.sock"))
	if err != nil {
		return nil, fmt.Errorf("look for tunnels: %w", err)
	}
	all := []tunnelView{}
	for _, path := range paths {
		list, err := askTunnels(ctx, path)
		switch {
		case errors.Is(err, sockerr.ConnRefused):
			_ = os.Remove(path) // or the next one removes it
		case errors.Is(err, fs.ErrNotExist): // it has just ended
		case err != nil:
			return nil, fmt.Errorf("ask the command behind %s for its tunnels: %w", path, err)
		}
		all = append(all, list...)
	}
	return all, nil
}

func askTunnels(ctx context.Context, path string) (list []tunnelView, err error) {
	ctx, cancel := context.WithTimeout(ctx, tunnelAnswer)
	defer cancel()
	conn, err := new(net.Dialer).DialContext(ctx, "unix", path)
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	if err := conn.SetDeadline(time.Now().Add(tunnelAnswer)); err != nil {
		return nil, err
	}
	err = json.NewDecoder(conn).Decode(&list)
	return list, err
}

// NewCommand returns the "trivet tunnel" command.
func NewCommand(a *cli.App) *cobra.Command {
	tunnel := cli.Group(&cobra.Command{Use: "tunnel", Short: "The connections that intercepts bring here"})
	tunnel.AddCommand(&cobra.Command{
		Use:   "list",
		Short: "List the connections that your intercepts have open on this machine",
		Long: `List the visitors' connections that your intercepts have open on this machine.

PATH says how they come: "direct" from the node, "relay" by a server that a
connection outlives, "server" by one that it does not. Empty: a connection that
looks for another way.`,
		Args: cli.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			before, err := tunnels(cmd.Context(), a)
			if err != nil {
				return err
			}
			if len(before) > 0 && !cli.Sleep(cmd.Context(), rateOver) {
				return cli.ErrInterrupted
			}
			rows, err := tunnels(cmd.Context(), a)
			if err != nil {
				return err
			}
			rate(before, rows)
			return render.List(a.Printer(), rows, 0, "connections", []render.Column[tunnelView]{
				{Name: "INTERCEPT", Value: func(t tunnelView) string { return t.Intercept }},
				{Name: "VISITOR", Value: func(t tunnelView) string { return t.From }},
				{Name: "PATH", Value: func(t tunnelView) string { return t.Path }},
				{Name: "AGE", Value: func(t tunnelView) string { return a.Age(&t.BeganAt) }},
				{Name: "IN", Value: func(t tunnelView) string { return render.Bytes(t.BytesIn) }},
				{Name: "OUT", Value: func(t tunnelView) string { return render.Bytes(t.BytesOut) }},
				{Name: "RATE", Value: func(t tunnelView) string { return render.Bytes(t.BytesPerSecond) + "/s" }},
				{Name: "RESUMES", Value: func(t tunnelView) string { return strconv.Itoa(t.Resumes) }},
				{Name: "STALLED", Value: func(t tunnelView) string { return fmt.Sprintf("%.0f ms", t.StalledMs) }},
				{Name: "TO", Wide: true, Value: func(t tunnelView) string { return t.To }},
				{Name: "PID", Wide: true, Value: func(t tunnelView) string { return strconv.Itoa(t.Pid) }},
			})
		},
	})
	return tunnel
}

// rate fills in how fast connections were between two looks at them.
func rate(before, now []tunnelView) {
	type key struct {
		pid int
		id  uint64
	}
	old := make(map[key]uint64, len(before))
	for _, t := range before {
		old[key{t.Pid, t.Connection}] = t.BytesIn + t.BytesOut
	}
	for i, t := range now {
		moved := t.BytesIn + t.BytesOut
		if was, ok := old[key{t.Pid, t.Connection}]; ok && moved > was {
			now[i].BytesPerSecond = uint64(float64(moved-was) / rateOver.Seconds())
		}
	}
}
