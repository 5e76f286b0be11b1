//go:build linux

package debug

import (
	"context"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"trivet/cmd/trivet/internal/cli/clitest"
	"trivet/internal/auth/pki"
	"trivet/internal/output/render"
	"trivet/node/debug"
	"trivet/tunnel/streamrpc"
)

// imageFile writes data to a temporary file and returns its path.
func imageFile(t *testing.T, data string) string {
	t.Helper()
	file := filepath.Join(t.TempDir(), "image.tar")
	if err := os.WriteFile(file, []byte(data), 0o600); err != nil {
		t.Fatal(err)
	}
	return file
}

// addDebugNode adds a node that serves the debug service through the fake manager.
func addDebugNode(fx *clitest.Fixture, name string, d *fakeNode, images debug.ImageLoader) {
	fx.T.Helper()
	dir := filepath.Join(fx.T.TempDir(), name)
	fx.Manager.Issue(pki.RoleNode, name, dir)
	certs, err := pki.OpenSource(dir)
	if err != nil {
		fx.T.Fatal(err)
	}
	ln := streamrpc.NewListener(fx.Manager.AddNode(name, true), certs, []pki.Role{pki.RoleDebug, pki.RoleOperator}, slog.New(slog.DiscardHandler))
	startService(fx.T, d, images, func(ctx context.Context, s *debug.Service) error { return s.Serve(ctx, ln) })
}

func TestDebugLoadImage(t *testing.T) {
	t.Parallel()
	fx, d, address := newLocalNode(t)
	out, stderr, code := fx.Run("debug", "load-image", imageFile(t, strings.Repeat("x", 3<<20)), "--node", address)
	if code != 0 || out != "loaded docker.io/library/web:1 (3 MiB)\n" || stderr != "" || len(d.image) != 3<<20 {
		t.Errorf("exit %d, %s%s; node received %d bytes", code, out, stderr, len(d.image))
	}
	if _, stderr, code := fx.Run("debug", "load-image", imageFile(t, "rubbish"), "--node", address); code != render.ExitFailure ||
		!strings.Contains(stderr, "not an archive") {
		t.Errorf("exit %d, %s", code, stderr)
	}
}

func TestDebugLoadImageOnAllNodes(t *testing.T) {
	t.Parallel()
	fx := clitest.New(t, 1, NewCommand)
	var good [3]fakeNode
	for i, name := range []string{"a", "b", "c"} {
		addDebugNode(fx, name, &good[i], &good[i])
	}
	load := func(args ...string) (out, stderr string, code int) {
		t.Helper()
		return fx.Run(append([]string{"debug", "load-image", "--all", "--context", "shop-operator", imageFile(t, "an image")}, args...)...)
	}
	if out, stderr, code := load(); code != 0 || stderr != "" || strings.Count(out, "docker.io/library/web:1") != 3 {
		t.Errorf("exit %d:\n%s%s", code, out, stderr)
	}

	// Two failing nodes do not affect the others.
	addDebugNode(fx, "bare", &fakeNode{}, nil)
	fx.Manager.AddNode("closed", false)
	for i := range good {
		good[i].image = nil
	}
	out, stderr, code := load("-o", "json")
	if code != render.ExitFailure || !strings.Contains(stderr, "2 of 5 nodes") {
		t.Errorf("exit %d, %s", code, stderr)
	}
	for i := range good {
		if string(good[i].image) != "an image" {
			t.Errorf("node %d received %q, want the image", i, good[i].image)
		}
	}
	for _, want := range []string{"no container runtime", "set containerd", "node is not listening", "debug: {enabled: true}"} {
		if !strings.Contains(out, want) {
			t.Errorf("output does not contain %q:\n%s", want, out)
		}
	}
}

func TestOnlyNodeNeedsNoFlag(t *testing.T) {
	t.Parallel()
	fx := clitest.New(t, 1, NewCommand)
	a := new(fakeNode)
	addDebugNode(fx, "a", a, a)
	load := []string{"debug", "load-image", "--context", "shop-operator", imageFile(t, "an image")}
	if _, stderr, code := fx.Run(load...); code != 0 || string(a.image) != "an image" {
		t.Errorf("one node: exit %d, %s", code, stderr)
	}
	addDebugNode(fx, "b", new(fakeNode), nil)
	if _, stderr, code := fx.Run(load...); code != render.ExitUsage || !strings.Contains(stderr, "--node, such as a, b") {
		t.Errorf("two nodes: exit %d, %s", code, stderr)
	}
}
