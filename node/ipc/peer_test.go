//go:build linux

package ipc_test

import (
	"context"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	"trivet/node/ipc"
)

func TestPeerPassesManyFiles(t *testing.T) {
	t.Parallel()
	dir := filepath.Join(t.TempDir(), strings.Repeat("long", 40))
	ln, err := ipc.Listen(dir, "a")
	if err != nil {
		t.Fatal(err)
	}
	r, w, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	defer r.Close()
	defer w.Close()
	sent := append(slices.Repeat([]*os.File{r}, 3*ipc.MaxFiles), w)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	var wg sync.WaitGroup
	wg.Go(func() {
		ln.Serve(ctx, func(p *ipc.Peer) {
			if err := p.Send(ctx, "hello", sent...); err != nil {
				t.Error(err)
			}
		})
	})
	for _, name := range []string{"b", "../sockets/a"} {
		if _, err := ipc.Dial(dir, name); err == nil {
			t.Errorf("Dial(%q) succeeded", name)
		}
	}
	p, err := ipc.Dial(dir, "a")
	if err != nil {
		t.Fatal(err)
	}
	defer p.Close()
	var text string
	files, err := p.Receive(ctx, &text)
	if err != nil || text != "hello" || len(files) != len(sent) {
		t.Fatalf("Receive() = %q, %d files, %v; want hello and %d", text, len(files), err, len(sent))
	}
	if _, err := io.WriteString(files[len(files)-1], "x"); err != nil {
		t.Errorf("the last file is not the pipe's write end: %v", err)
	}
	for _, f := range files {
		f.Close()
	}
	cancel()
	wg.Wait()
	if _, err := ipc.Dial(dir, "a"); err == nil {
		t.Error("Dial() succeeded after Serve returned")
	}
}
