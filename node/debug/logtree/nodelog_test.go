//go:build linux

package logtree_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/google/go-cmp/cmp"
	"go.uber.org/goleak"

	"trivet/node/debug/logtree"
	"trivet/proto/metropolis/logentry"
	"trivet/test/kit/peersim"
)

// crashArg makes the test binary log to the pipe named by the next argument and
// then panic.
const crashArg = "crash"

func TestMain(m *testing.M) {
	if len(os.Args) == 3 && os.Args[1] == crashArg {
		w, err := logtree.OpenNodeLog(os.Args[2])
		if err == nil {
			err = w.CatchCrash()
		}
		if err != nil {
			panic(err)
		}
		slog.New(logtree.NodeHandler(slog.DiscardHandler, slog.LevelInfo, w.Write)).Info("about to crash")
		panic("out of cheese")
	}
	goleak.VerifyTestMain(m)
}

// receiver reads a pipe into a tree.
type receiver struct {
	t      *testing.T
	tree   *logtree.Tree
	reader *logtree.Reader
	missed atomic.Uint64
}

// receive reads the pipe until the test ends, or until stop is called.
func receive(t *testing.T, path string) (r *receiver, stop func()) {
	t.Helper()
	r = &receiver{t: t, tree: logtree.New(logtree.Config{})}
	r.reader = r.tree.Read(logtree.Filter{Children: true}, logtree.Everything)
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() {
		done <- logtree.ReceiveNodeLog(ctx, path, "root.p", r.tree, func(n uint64) { r.missed.Add(n) })
	}()
	stopped := false
	stop = func() {
		if stopped {
			return
		}
		stopped = true
		cancel()
		if err := <-done; err != nil {
			t.Errorf("receive: %v", err)
		}
		r.reader.Close()
	}
	t.Cleanup(stop)
	return r, stop
}

func (r *receiver) next() *logentry.LogEntry {
	r.t.Helper()
	b, err := r.reader.Next(r.t.Context(), 1, 1<<30)
	if err != nil {
		r.t.Fatal(err)
	}
	if err := peersim.CheckLogEntry(b.Entries[0]); err != nil {
		r.t.Error(err)
	}
	return b.Entries[0]
}

func TestRecordsBecomeEntries(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "pipe")
	w, err := logtree.OpenNodeLog(path)
	if err != nil {
		t.Fatal(err)
	}
	defer w.Close()
	var own strings.Builder
	log := slog.New(logtree.NodeHandler(slog.NewTextHandler(&own, nil), slog.LevelInfo, w.Write)).With("node", "n", "process", "p")
	agent := log.With("actor", "agents.uid-1", "pod", "shop/api 0")
	agent.Warn("port is not armed", "port", 80, "err", errors.New("a\nb"))
	log.WithGroup("g").With("node", "is a value here").Error("grouped", "actor", 1)
	log.Debug("filtered out")
	log.Log(t.Context(), slog.LevelError+4, "the end", "level", "7")

	r, _ := receive(t, path)
	for _, want := range []struct{ dn, severity, text string }{
		{"root.p.agents.uid-1", "WARNING", `port is not armed pod="shop/api 0" port=80 err="a\nb"`},
		{"root.p", "ERROR", `grouped g.node="is a value here" g.actor=1`},
		{"root.p", "FATAL", `the end level=7`},
	} {
		e := r.next()
		l := e.GetLeveled()
		got := []string{e.GetDn(), l.GetSeverity().String(), strings.Join(l.GetLines(), "|")}
		if d := cmp.Diff([]string{want.dn, want.severity, want.text}, got); d != "" {
			t.Errorf("entry (-want +got):\n%s", d)
		}
		if !strings.HasPrefix(l.GetLocation(), "nodelog_test.go:") || l.GetTimestamp().AsTime().IsZero() {
			t.Errorf("location, timestamp = %s, %s; want this file and a non-zero time", l.GetLocation(), l.GetTimestamp())
		}
	}
	if n := strings.Count(own.String(), "\n"); n != 3 {
		t.Errorf("wrapped handler wrote %d lines, want 3:\n%s", n, own.String())
	}
}

func TestLongMessageIsSplit(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "pipe")
	w, err := logtree.OpenNodeLog(path)
	if err != nil {
		t.Fatal(err)
	}
	defer w.Close()
	text := strings.Repeat("<é>\x01", 5000)
	w.Write(logtree.NodeRecord{Time: 1, Severity: 1, Text: text})
	w.Write(logtree.NodeRecord{Time: 2, Severity: 1, Text: "after"})
	r, _ := receive(t, path)
	var got strings.Builder
	for {
		line := strings.Join(r.next().GetLeveled().GetLines(), "\n")
		if line == "after" {
			break
		}
		got.WriteString(line)
	}
	if got.String() != text {
		t.Errorf("received %d bytes, want %d", got.Len(), len(text))
	}
}

// A late reader gets the records that fit in the pipe and a count of the rest.
func TestFullPipeDropsRecords(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "pipe")
	w, err := logtree.OpenNodeLog(path)
	if err != nil {
		t.Fatal(err)
	}
	defer w.Close()
	const n = 5000
	for i := range n {
		w.Write(logtree.NodeRecord{Time: 1, Severity: 1, Text: fmt.Sprint(i, strings.Repeat(" ", 1000))})
	}
	r, _ := receive(t, path)
	if first := r.next().GetLeveled().GetLines()[0]; !strings.HasPrefix(first, "0 ") {
		t.Errorf("first entry = %.10q, want record 0", first)
	}
	w.Write(logtree.NodeRecord{Time: 1, Severity: 1, Text: "last"})
	delivered := 1
	for {
		e := r.next()
		if e.GetRaw() != nil {
			if !strings.HasSuffix(e.GetRaw().GetData(), "entries missed: log pipe was full") {
				t.Errorf("unexpected raw entry %q", e.GetRaw().GetData())
			}
			continue
		}
		if e.GetLeveled().GetLines()[0] == "last" {
			break
		}
		delivered++
		if delivered%100 == 0 { // retry until the drop count fits
			w.Write(logtree.NodeRecord{Time: 1, Severity: 1, Text: "last"})
		}
	}
	if missed := int(r.missed.Load()); missed == 0 || missed+delivered < n {
		t.Errorf("got %d entries and %d missed, want some missed and at least %d in total", delivered, missed, n)
	}
}

func TestPipeSurvivesReaderRestart(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "pipe")
	w, err := logtree.OpenNodeLog(path)
	if err != nil {
		t.Fatal(err)
	}
	defer w.Close()
	r, stop := receive(t, path)
	w.Write(logtree.NodeRecord{Time: 1, Severity: 1, Text: "one"})
	r.next()
	stop()
	w.Write(logtree.NodeRecord{Time: 1, Severity: 1, Text: "two"})
	r, _ = receive(t, path)
	if got := r.next().GetLeveled().GetLines()[0]; got != "two" {
		t.Errorf("first entry after reopening = %q, want two", got)
	}
}

func TestCatchCrash(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "pipe")
	// The child may exit before the receiver starts, and a FIFO that nobody holds loses its data.
	w, err := logtree.OpenNodeLog(path)
	if err != nil {
		t.Fatal(err)
	}
	defer w.Close()
	r, _ := receive(t, path)
	out, err := exec.Command(os.Args[0], crashArg, path).CombinedOutput()
	var exit *exec.ExitError
	if !errors.As(err, &exit) || !strings.Contains(string(out), "out of cheese") {
		t.Fatalf("child process = %v, want a panic:\n%s", err, out)
	}
	if got := r.next().GetLeveled().GetLines()[0]; got != "about to crash" {
		t.Errorf("first entry = %q, want the record logged before the crash", got)
	}
	var trace []string
	for !strings.Contains(strings.Join(trace, "\n"), "main.") {
		trace = append(trace, r.next().GetRaw().GetData())
	}
	if !strings.Contains(trace[0], "panic: out of cheese") {
		t.Errorf("crash output starts with %q, want the panic message", trace[0])
	}
}

func TestOpenRejectsRegularFile(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "file")
	if err := os.WriteFile(path, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := logtree.OpenNodeLog(path); err == nil || !strings.Contains(err.Error(), "is not a FIFO") {
		t.Errorf("Open(regular file) = %v, want an error", err)
	}
}
