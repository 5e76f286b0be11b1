//go:build linux

package debug

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/prometheus/client_golang/prometheus"

	"trivet/cmd/trivet/internal/cli"
	"trivet/cmd/trivet/internal/cli/clitest"
	"trivet/internal/actor"
	"trivet/internal/auth/pki"
	"trivet/internal/output/render"
	"trivet/node/debug"
	"trivet/node/debug/ftrace"
	"trivet/node/debug/logtree"
	"trivet/proto/metropolis/logentry"
	"trivet/test/kit/wait"
)

func TestMain(m *testing.M) { clitest.Main(m) }

// fakeNode provides the backends of a debug service.
type fakeNode struct {
	logs      *logtree.Tree
	image     []byte // the last archive received
	traceArgs []string
}

// Open is a debug.Tracer. It records its arguments.
func (d *fakeNode) Open(r ftrace.Request) (debug.Recording, error) {
	d.traceArgs = slices.Concat([]string{r.Tracer}, r.Functions, r.GraphFunctions, r.Events)
	return fakeTrace{r.GraphFunctions}, nil
}

// A fakeTrace emits lines until stopped.
type fakeTrace struct{ graphs []string }

func (fakeTrace) Close() error { return nil }

func (f fakeTrace) Stream(ctx context.Context, emit func(string) error) error {
	if slices.Contains(f.graphs, "idle") {
		<-ctx.Done()
		return ctx.Err()
	}
	if slices.Contains(f.graphs, "vfs_read") {
		return emit(" 0)   2.000 us    |  vfs_read();")
	}
	for {
		if err := emit("bash-1 [000]\t1.0: event"); err != nil {
			return err
		}
	}
}

// Load implements debug.ImageLoader.
func (d *fakeNode) Load(_ context.Context, r io.Reader, _ string) (_ []string, err error) {
	d.image, err = io.ReadAll(r)
	if string(d.image) == "rubbish" {
		err = errors.New("not an archive")
	}
	return []string{"docker.io/library/web:1"}, err
}

// newLocalNode serves the debug service on loopback. It returns a fixture without a
// manager, the node and its address.
func newLocalNode(t *testing.T) (*clitest.Fixture, *fakeNode, string) {
	t.Helper()
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	d := &fakeNode{}
	startService(t, d, d, func(ctx context.Context, s *debug.Service) error { return s.ServeLocal(ctx, ln) })
	env := map[string]string{"HOME": t.TempDir(), "USER": "alice"}
	return &clitest.Fixture{T: t, Commands: []cli.Factory{NewCommand}, Env: env, Now: clitest.Epoch}, d, ln.Addr().String()
}

// startService runs a debug service with serve until the test ends.
func startService(t *testing.T, d *fakeNode, images debug.ImageLoader, serve func(context.Context, *debug.Service) error) {
	t.Helper()
	d.logs = logtree.New(logtree.Config{})
	log := debug.NewCallLog(filepath.Join(t.TempDir(), "audit.jsonl"), debug.DefaultCallLogBytes, slog.New(slog.DiscardHandler))
	ca := filepath.Join(t.TempDir(), "ca")
	if _, err := pki.InitCA(ca, "kubernetes", time.Now()); err != nil {
		t.Fatal(err)
	}
	service, err := debug.New(debug.Config{
		Logs: d.logs, Tracer: d.Open, Images: images, Audit: log, Logger: slog.New(slog.DiscardHandler),
		Kubeconfig: debug.NewKubeconfigIssuer(debug.KubeconfigSettings{
			CACertificate: filepath.Join(ca, "issuing.crt"), CAKey: filepath.Join(ca, "issuing.key"),
		}, time.Now),
		Metrics: debug.NewMetrics(prometheus.NewRegistry(), d.logs),
		Actors:  actor.NewSystem(actor.Options{}),
	})
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	go func() { ended <- serve(ctx, service) }()
	t.Cleanup(func() {
		cancel()
		if err := errors.Join(<-ended, log.Close()); err != nil {
			t.Error(err)
		}
	})
}

func TestDebugLogs(t *testing.T) {
	t.Parallel()
	fx, d, address := newLocalNode(t)
	at := time.Date(2026, 1, 2, 15, 4, 5, 6000, time.Local)
	d.logs.Append(logtree.Leveled("root.traffic", at, logentry.LeveledLogSeverity_WARNING, "file.go:42", "first\nsecond"))
	d.logs.Append(logtree.Raw("containers.shop.api.app", "hello \x1b[31mred", 0))
	line := func(dn, text string) string { return dn + strings.Repeat(" ", 33-len(dn)) + text + "\n" }
	leveled := line("root.traffic", "W0102 15:04:05.000006 file.go:42] first") + line("root.traffic", "W0102 15:04:05.000006 file.go:42] second")
	raw := line("containers.shop.api.app", "R hello ?[31mred")
	for args, want := range map[string]string{
		"":                        leveled + raw,
		"--tail 1":                raw,
		"--tail 0":                "",
		"root":                    leveled,
		"containers.shop.api.app": raw,
		"-o jsonl containers":     `{"dn":"containers.shop.api.app","lines":["hello \u001b[31mred"]}` + "\n",
	} {
		out, stderr, code := fx.Run(append([]string{"debug", "logs", "--node", address}, strings.Fields(args)...)...)
		if code != 0 || stderr != "" {
			t.Errorf("%q: exit %d, %s", args, code, stderr)
		}
		if d := cmp.Diff(want, out); d != "" {
			t.Errorf("%q (-want +got):\n%s", args, d)
		}
	}
}

func TestDebugLogsRejectsUnknownSource(t *testing.T) {
	t.Parallel()
	fx, d, address := newLocalNode(t)
	d.logs.Append(logtree.Raw("root.traffic", "a", 0))
	d.logs.Append(logtree.Raw("containers.shop.api.app", "b", 0))
	for _, args := range []string{"checkout", "checkout -f", "root.nosuch", "roo --tail 0"} {
		_, stderr, code := fx.Run(append([]string{"debug", "logs", "--node", address}, strings.Fields(args)...)...)
		if code == 0 || !strings.Contains(stderr, "containers.shop, root.traffic") || !strings.Contains(stderr, "kubectl logs") {
			t.Errorf("%q: exit %d, %s", args, code, stderr)
		}
	}
}

func TestDebugLogsFollowsUntilInterrupted(t *testing.T) {
	t.Parallel()
	fx, d, address := newLocalNode(t)
	run := fx.Start("debug", "logs", "--node", address, "--follow", "--tail", "0")
	wait.Until(t, "log stream is open", func() bool { return d.logs.Stats().Readers > 0 })
	d.logs.Append(logtree.Raw("root", "live", 0))
	if line, ok := run.Out.Next(20 * time.Second); !ok || !strings.HasSuffix(line, " R live") {
		t.Errorf("line = %q, want the new entry", line)
	}
	run.Interrupt()
	if code := run.Wait(); code != render.ExitInterrupt || run.Err.String() != "" {
		t.Errorf("exit %d: %s", code, run.Err)
	}
}

func TestDebugTrace(t *testing.T) {
	t.Parallel()
	fx, d, address := newLocalNode(t)
	for args, want := range map[string][]string{
		"--event sched:a --event sched:b --count 2":        {"events", "sched:a", "sched:b"},
		"--function f* --event sched:a --count 2 --for 1h": {"function", "f*", "sched:a"},
		"--tracer function_graph --function g --count 2":   {"function_graph", "g"},
	} {
		out, stderr, code := fx.Run(append([]string{"debug", "trace", "--node", address}, strings.Fields(args)...)...)
		if code != 0 || out != strings.Repeat("bash-1 [000] 1.0: event\n", 2) {
			t.Errorf("%q: exit %d, %s%s", args, code, out, stderr)
		}
		if d := cmp.Diff(want, d.traceArgs); d != "" {
			t.Errorf("%q: trace arguments (-want +got):\n%s", args, d)
		}
	}
	// Only the time limit ends a trace without events.
	if out, stderr, code := fx.Run("debug", "trace", "--node", address, "--tracer", "function_graph", "--function", "idle", "--for", "10ms"); code != 0 {
		t.Errorf("--for: exit %d, %s%s", code, out, stderr)
	}
}

func TestDebugKubeconfig(t *testing.T) {
	t.Parallel()
	fx, _, address := newLocalNode(t)
	file := filepath.Join(t.TempDir(), "kubeconfig")
	out, stderr, code := fx.Run("debug", "kubeconfig", "--node", address, "--group", "viewers", "--file", file)
	if code != 0 || out != "saved "+file+" for user alice\n" {
		t.Errorf("exit %d, %s%s", code, out, stderr)
	}
	raw, err := os.ReadFile(file)
	if err != nil || !strings.Contains(string(raw), "client-key-data: ") {
		t.Errorf("kubeconfig has no client key (error %v):\n%s", err, raw)
	}
	if st, err := os.Stat(file); err != nil || st.Mode().Perm() != 0o600 {
		t.Errorf("mode = %v, %v; want 0600", st.Mode(), err)
	}
	if out, stderr, _ := fx.Run("debug", "kubeconfig", "--node", address, "--file", "-"); !strings.Contains(out, "client-key-data: ") {
		t.Errorf("to standard output: %s%s", out, stderr)
	}
	if err := os.WriteFile(file, append(raw, "# mine"...), 0o600); err != nil {
		t.Fatal(err)
	}
	if _, stderr, code := fx.Run("debug", "kubeconfig", "--node", address, "--file", file); code != render.ExitConflict {
		t.Errorf("existing file: exit %d, %s", code, stderr)
	}
}

func TestDebugErrors(t *testing.T) {
	t.Parallel()
	fx, _, address := newLocalNode(t)
	for _, tt := range []struct {
		args string
		code int
		text string
	}{
		{"logs --node 192.0.2.1:7837", render.ExitUsage, "not a loopback address"},
		{"logs --node " + address + " a..b", render.ExitUsage, "invalid DN"},
		{"logs --node " + address + " a b", render.ExitUsage, "accepts one argument"},
		{"logs --node " + address + " -o json", render.ExitUsage, "use -o jsonl"},
		{"trace --node " + address, render.ExitUsage, "no function or event specified"},
		{"load-image --node " + address + " none.tar", render.ExitNotFound, "none.tar"},
		{"load-image --all --node n none.tar", render.ExitUsage, "omit --node"},
		{"load-image --all -", render.ExitUsage, "to a file first"},
		{"load-image --all /dev/null", render.ExitUsage, "to a file first"},
		{"kubeconfig --node " + address + " --group system:masters", render.ExitDenied, "debug.kubeconfig.allow"},
	} {
		if _, stderr, code := fx.Run(append([]string{"debug"}, strings.Fields(tt.args)...)...); code != tt.code || !strings.Contains(stderr, tt.text) {
			t.Errorf("%s: exit %d, %s", tt.args, code, stderr)
		}
	}
}

func TestDebugLogsMarksTruncatedLines(t *testing.T) {
	t.Parallel()
	fx, d, address := newLocalNode(t)
	d.logs.Append(logtree.Raw("a", "start", 5000))
	for format, want := range map[string]string{"table": " R start... (truncated from 5000 bytes)\n", "jsonl": `["start"],"originalLength":5000}` + "\n"} {
		if out, stderr, _ := fx.Run("debug", "logs", "--node", address, "-o", format); !strings.HasSuffix(out, want) {
			t.Errorf("-o %s printed %q, %q; want the suffix %q", format, out, stderr, want)
		}
	}
}

func TestDebugLogsPrintsTimesAndOmissions(t *testing.T) {
	t.Parallel()
	fx, d, address := newLocalNode(t)
	for range logtree.DefaultPerDN + 1 {
		d.logs.AppendAt(logtree.Raw("a", " text", 0), time.Date(2026, 1, 2, 3, 4, 5, 60, time.UTC))
	}
	const notice = " R earlier entries missed: the node keeps only the latest"
	for args, want := range map[string]string{
		"":                  notice,
		"--tail 8193":       notice,
		"--tail 8192":       " R 2026-01-02T03:04:05.000000060Z  text",
		"--tail 1 -o jsonl": `"time":"2026-01-02T03:04:05.00000006Z","lines":[" text"]}`,
	} {
		out, stderr, _ := fx.Run(append([]string{"debug", "logs", "--node", address}, strings.Fields(args)...)...)
		if first, _, _ := strings.Cut(out, "\n"); !strings.HasSuffix(first, want) {
			t.Errorf("%q: the first line is %q, want the suffix %q\n%s", args, first, want, stderr)
		}
	}
}
