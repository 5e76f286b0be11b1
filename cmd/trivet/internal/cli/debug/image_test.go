package debug

import (
	"bytes"
	"context"
	"crypto/tls"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/google/go-cmp/cmp"

	"trivet/cmd/trivet/internal/cli/clitest"
	"trivet/internal/pki"
	"trivet/internal/render"
	"trivet/node/debug"
)

// imageFile writes a file that is given to nodes.
func imageFile(t *testing.T, data string) string {
	t.Helper()
	file := filepath.Join(t.TempDir(), "image.tar")
	if err := os.WriteFile(file, []byte(data), 0o600); err != nil {
		t.Fatal(err)
	}
	return file
}

// debugNode adds a node to the rig's manager that serves its debug service there.
func debugNode(r *clitest.Fixture, name string, d *debugged, images debug.ImageLoader) {
	r.T.Helper()
	dir := filepath.Join(r.T.TempDir(), name)
	r.Manager.Issue(pki.RoleNode, name, dir)
	certs, err := pki.OpenSource(dir)
	if err != nil {
		r.T.Fatal(err)
	}
	people := pki.Policy{ALPN: []string{"h2"}, Roles: []pki.Role{pki.RoleDebug, pki.RoleOperator}}
	ln := tls.NewListener(r.Manager.AddNode(name, true), pki.ServerConfig(certs, people))
	startDebugged(r.T, d, images, func(ctx context.Context, s *debug.Service) error { return s.Serve(ctx, ln) })
}

func TestDebugLoadImage(t *testing.T) {
	t.Parallel()
	r, d, address := newDebugged(t)
	out, errOut, code := r.Run("debug", "load-image", imageFile(t, strings.Repeat("x", 3<<20)), "--address", address)
	if code != 0 || out != "loaded docker.io/library/web:1 (3 MiB)\n" || errOut != "" || len(d.image) != 3<<20 {
		t.Errorf("exit %d, %s%s; %d bytes came", code, out, errOut, len(d.image))
	}
	if _, errOut, code := r.Run("debug", "load-image", imageFile(t, "rubbish"), "--address", address); code != render.ExitFailure || !strings.Contains(errOut, "not an archive") {
		t.Errorf("exit %d, %s", code, errOut)
	}
}

func TestDebugLoadImageOnAllNodes(t *testing.T) {
	t.Parallel()
	r := clitest.New(t, 1, NewCommand)
	var good [3]debugged
	var now, most atomic.Int32
	for i, name := range []string{"a", "b", "c"} {
		good[i].loading = func() {
			if n := now.Add(1); n > most.Load() {
				most.Store(n)
			}
			defer now.Add(-1)
		}
		debugNode(r, name, &good[i], &good[i])
	}
	load := func(args ...string) (out, errOut string, code int) {
		t.Helper()
		return r.Run(append([]string{"debug", "load-image", "--all-nodes", "--context", "shop-operator", imageFile(t, "an image")}, args...)...)
	}
	if out, errOut, code := load("--at-once", "1"); code != 0 || errOut != "" || strings.Count(out, "docker.io/library/web:1") != 3 || most.Load() != 1 {
		t.Errorf("exit %d, %d at once:\n%s%s", code, most.Load(), out, errOut)
	}

	// The others go on.
	debugNode(r, "bare", &debugged{}, nil)
	r.Manager.AddNode("closed", false)
	for i := range good {
		good[i].image = nil
	}
	out, errOut, code := load("-o", "json")
	if code != render.ExitFailure || !strings.Contains(errOut, "2 of 5 nodes") {
		t.Errorf("exit %d, %s", code, errOut)
	}
	for i := range good {
		if string(good[i].image) != "an image" {
			t.Errorf("node %d has %q", i, good[i].image)
		}
	}
	for _, want := range []string{"no container runtime", "set containerd", "nobody there", "debug: {enabled: true}"} {
		if !strings.Contains(out, want) {
			t.Errorf("it does not say %q:\n%s", want, out)
		}
	}
}

func TestDebugLoadImageSaysHowFarItIs(t *testing.T) {
	t.Parallel()
	r := clitest.New(t, 1, NewCommand)
	come := make(chan struct{})
	d := &debugged{loading: func() { <-come }}
	debugNode(r, "a", d, d)
	for _, where := range [][]string{{"--node", "a"}, {"--all-nodes"}} {
		run := r.Start(append([]string{"debug", "load-image", "--context", "shop-operator", "-o", "jsonl", imageFile(t, "an image")}, where...)...)
		if e := run.AwaitEvent(eventProgress); e["node"] != "a" || e["size"] != 8.0 {
			t.Errorf("%v: it is at %v", where, e)
		}
		come <- struct{}{}
		if e := run.AwaitEvent(eventLoaded); !cmp.Equal(e["images"], []any{"docker.io/library/web:1"}) {
			t.Errorf("%v: it ends with %v", where, e)
		}
		if code := run.Wait(); code != 0 {
			t.Errorf("%v: exit %d, %s", where, code, run.Err)
		}
	}
}

func TestProgressOfImagesFitsTheTerminal(t *testing.T) {
	t.Parallel()
	loads := make([]*imageLoad, 4)
	for i, phase := range []int32{loadDone, loadFailed, loadSending, loadStoring} {
		loads[i] = &imageLoad{node: string(rune('a' + i)), size: 200}
		loads[i].phase.Store(phase)
		loads[i].sent.Store(50)
	}
	for _, tt := range []struct {
		loads []*imageLoad
		width int
		want  string
	}{
		{loads, 80, clearLine + "1 of 4 nodes have it, 1 failed; c 25 %, d stores it" + clearLine},
		{loads, 20, clearLine + "1 of 4 nodes have i" + clearLine},
		{loads, 0, "1 of 4 nodes have it, 1 failed; c 25 %, d stores it\n"},
		{loads[2:3], 80, clearLine + "50 B of 200 B (25 %) sent" + clearLine},
		{loads[3:], 0, "50 B sent, the node stores it\n"},
	} {
		var out bytes.Buffer
		m := &imageMeter{p: &render.Printer{Err: &out}, loads: tt.loads, width: tt.width, quit: make(chan struct{})}
		m.show()
		m.stop()
		if out.String() != tt.want {
			t.Errorf("%d columns: %q, want %q", tt.width, out.String(), tt.want)
		}
	}
}
