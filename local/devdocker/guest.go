package devdocker

import (
	"context"
	"crypto/ed25519"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"sync"
	"time"

	"golang.org/x/crypto/ssh"

	"trivet/internal/retry"
	"trivet/tunnel"
)

const (
	logInterval = 250 * time.Millisecond
	// logChunkSize is the packet size that every SSH implementation accepts, in bytes.
	logChunkSize = 32 << 10
)

// A Guest is the container's end of the link.
type Guest struct {
	// Context is done when the CLI has gone, or the context of Attach is done.
	Context context.Context

	link ssh.Conn
	call *ssh.Request

	mu     sync.Mutex
	logDir string           // guarded by mu
	copied map[string]int64 // guarded by mu; bytes by path
}

// Attach waits for [Container.Call] on the program's standard streams, and decodes it into
// request. It serves [Container.Forward] until the input ends, which the program need not
// wait for.
func Attach(ctx context.Context, stdin io.Reader, stdout io.WriteCloser, request any) (*Guest, error) {
	key, err := ssh.NewSignerFromKey(ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize)))
	if err != nil {
		return nil, err
	}
	cfg := &ssh.ServerConfig{NoClientAuth: true}
	cfg.AddHostKey(key)
	link, channels, requests, err := ssh.NewServerConn(newPipeConn(stdin, stdout), cfg)
	if err != nil {
		return nil, fmt.Errorf("connect to the CLI: %w", err)
	}
	ctx, cancel := context.WithCancel(ctx)
	go func() {
		defer cancel()
		// The CLI limits the number of connections.
		for ch := range channels {
			go dialFor(ctx, ch)
		}
	}()
	call, ok := <-requests
	if !ok {
		return nil, errors.New("the CLI has gone")
	}
	return &Guest{Context: ctx, link: link, call: call, copied: make(map[string]int64)}, json.Unmarshal(call.Payload, request)
}

func dialFor(ctx context.Context, request ssh.NewChannel) {
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", string(request.ExtraData()))
	if err != nil {
		_ = request.Reject(ssh.ConnectionFailed, err.Error())
		return
	}
	channel, _, err := request.Accept()
	if err != nil {
		tunnel.Reset(conn)
		return
	}
	tunnel.Splice(ctx, newChannelConn(channel), conn)
}

// Reply ends the CLI's call with failure or, if that is nil, with result. The logs that
// were written before arrive first.
func (g *Guest) Reply(result any, failure error) {
	g.flushLogs()
	var payload []byte
	if failure == nil {
		payload, failure = json.Marshal(result)
	}
	if failure != nil {
		payload = []byte(failure.Error())
	}
	_ = g.call.Reply(failure == nil, payload) // if the CLI has gone, Context is done
}

// CopyLogs keeps sending what is appended to the *.log files of dir, until Context is done.
func (g *Guest) CopyLogs(dir string) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.logDir = dir
	go func() {
		for retry.Sleep(g.Context, logInterval) == nil {
			g.flushLogs()
		}
	}()
}

func (g *Guest) flushLogs() {
	g.mu.Lock()
	defer g.mu.Unlock()
	files, _ := os.ReadDir(g.logDir) // it may not exist yet
	for _, file := range files {
		if filepath.Ext(file.Name()) == ".log" {
			g.flushLogLocked(filepath.Join(g.logDir, file.Name()))
		}
	}
}

// flushLogLocked leaves whatever it cannot send to the next call.
func (g *Guest) flushLogLocked(path string) {
	f, err := os.Open(path)
	if err != nil {
		return
	}
	defer f.Close()
	buf := make([]byte, logChunkSize)
	for {
		n, _ := f.ReadAt(buf, g.copied[path])
		if n == 0 {
			return
		}
		if _, _, err := g.link.SendRequest(logRequest, true, ssh.Marshal(logChunk{filepath.Base(path), buf[:n]})); err != nil {
			return
		}
		g.copied[path] += int64(n)
	}
}
