//go:build e2e

package sklookup

import (
	"errors"
	"io"
	"net/netip"
	"os"
	"syscall"
	"testing"
	"time"

	"trivet/internal/errs"
	"trivet/internal/sys/netns"
	"trivet/node/traffic/steal"
	"trivet/test/kit/errtest"
	"trivet/test/kit/stealtest"
	"trivet/test/kit/wait"
)

func TestCloseStopsStealing(t *testing.T) {
	r := newFixture(t)
	r.StartApp(t, "tcp", ":8080", "app")
	stealtest.Serve(t, r.backend.Listener(), "steal")
	r.arm(t, 8080)
	dsts := []netip.AddrPort{r.V4(8080), r.V6(8080)}
	stolen := r.Dial(t, dsts[0])
	if got := stealtest.ReadName(t, stolen); got != "steal" {
		t.Fatalf("unexpected responder %s", got)
	}
	// The backend stays open, with its listener and armed keys.
	if err := r.att.Close(); err != nil {
		t.Fatal(err)
	}
	for _, dst := range dsts {
		if got := r.Responder(t, dst); got != "app" {
			t.Errorf("%v: unexpected responder %s", dst, got)
		}
	}
	if keys, err := r.backend.ArmedKeys(); err != nil || len(keys) != 0 {
		t.Errorf("ArmedKeys() = %v, %v; want none", keys, err)
	}
	r.arm(t, 8080) // no effect: the program is detached
	if got := r.Responder(t, dsts[0]); got != "app" {
		t.Errorf("responder after Close = %s, want app", got)
	}
	if got := stealtest.ReadName(t, stolen); got != "steal" {
		t.Errorf("established connection: responder = %s, want steal", got)
	}
	if err := r.att.Close(); err == nil {
		t.Error("second Close() = nil, want an error")
	}
}

func TestCloseResetsQueuedConnections(t *testing.T) {
	r := newBareFixture(t, steal.Options{StaleAfter: time.Hour})
	w := r.adopt(t)
	r.backend = w
	if err := r.beat.Write(); err != nil {
		t.Fatal(err)
	}
	r.arm(t, 8080)
	waiting := r.Dial(t, r.V4(8080))
	if err := w.Close(); err != nil {
		t.Fatal(err)
	}
	if err := r.att.Close(); err != nil {
		t.Fatal(err)
	}
	if _, err := stealtest.TryReadName(waiting, stealtest.Timeout); !errors.Is(err, syscall.ECONNRESET) &&
		!errors.Is(err, syscall.EPIPE) && !errors.Is(err, io.EOF) {
		t.Errorf("got %v, want a reset", err)
	}
}

func TestAttachRejectsHostNamespace(t *testing.T) {
	requireSkLookup(t)
	beat, err := NewBeat()
	if err != nil {
		t.Fatal(err)
	}
	defer beat.Close()
	host, err := netns.Current()
	if err != nil {
		t.Fatal(err)
	}
	defer host.Close()
	att, err := Attach(host, beat, steal.Options{})
	if !errors.Is(err, steal.ErrHostNetwork) {
		if err == nil {
			att.Close()
		}
		t.Fatalf("got %v, want ErrHostNetwork", err)
	}
	if e := errs.From(err); !errtest.Is(e, "FAILED_PRECONDITION: attach to") || e.Hint == "" {
		t.Errorf("reason %q, hint %q", e.Reason, e.Hint)
	}
	// No key is armed, so host traffic is unaffected.
	att, err = Attach(host, beat, steal.Options{AllowHost: true})
	if err != nil {
		t.Fatal(err)
	}
	if err := att.Close(); err != nil {
		t.Error(err)
	}
}

// Simulates a change of supervisor, in which only the descriptors survive.
func TestHandoverKeepsStealing(t *testing.T) {
	r := newFixture(t)
	r.StartApp(t, "tcp", ":8080", "app")
	r.arm(t, 8080)
	h, err := r.att.Handover()
	if err != nil {
		t.Fatal(err)
	}
	waiting := r.Dial(t, r.V4(8080))
	r.att.abandon()
	if err := r.backend.Close(); err != nil {
		t.Fatal(err)
	}
	again, err := HandoverFrom(h.List())
	if err != nil {
		t.Fatal(err)
	}
	r.att, err = Resume(again)
	if err != nil {
		t.Fatal(err)
	}
	defer r.att.Close()
	if r.att.Namespace() != r.Pod.NS.ID() {
		t.Errorf("resumed in %v, want %v", r.att.Namespace(), r.Pod.NS.ID())
	}
	r.backend = r.adopt(t)
	stealtest.Serve(t, r.backend.Listener(), "steal")
	if got := stealtest.ReadName(t, waiting); got != "steal" {
		t.Errorf("queued connection: responder = %s, want steal", got)
	}
	if got := r.Responder(t, r.V6(8080)); got != "steal" {
		t.Errorf("new connection: unexpected responder %s", got)
	}
	if err := r.att.Close(); err != nil {
		t.Fatal(err)
	}
	if got := r.Responder(t, r.V4(8080)); got != "app" {
		t.Errorf("responder after Close = %s, want app", got)
	}
}

func TestWrongDescriptorsAreRefused(t *testing.T) {
	r := newFixture(t)
	before := openFiles(t)
	for i := range FileCount {
		for j := range i {
			files, err := r.att.Files()
			if err != nil {
				t.Fatal(err)
			}
			list := files.List()
			list[i], list[j] = list[j], list[i]
			if files, err = FilesFrom(list); err != nil {
				t.Fatal(err)
			}
			if w, err := Adopt(files); err == nil {
				w.Close()
				t.Errorf("Adopt accepted swapped descriptors %d and %d", i, j)
			}
		}
		files, err := r.att.Files()
		if err != nil {
			t.Fatal(err)
		}
		list := files.List()
		list[i].Close()
		list[i] = nil
		if files, err = FilesFrom(list); err != nil {
			t.Fatal(err)
		}
		if w, err := Adopt(files); err == nil {
			w.Close()
			t.Errorf("Adopt accepted missing descriptor %d", i)
		}
	}
	if _, err := FilesFrom(make([]*os.File, 3)); err == nil {
		t.Error("FilesFrom accepted three descriptors")
	}
	if _, err := Resume(Handover{}); err == nil {
		t.Error("Resume accepted an empty Handover")
	}
	if after := openFiles(t); after > before {
		t.Errorf("%d descriptors open, %d before", after, before)
	}
}

func TestNoDescriptorIsLeaked(t *testing.T) {
	r := newFixture(t)
	r.StartApp(t, "tcp", ":8080", "app")
	round := func() {
		att, err := Attach(r.Pod.NS, r.beat, steal.Options{})
		if err != nil {
			t.Fatal(err)
		}
		h, err := att.Handover()
		if err != nil {
			t.Fatal(err)
		}
		h.Link.Close()
		w, err := Adopt(h.Files)
		if err != nil {
			t.Fatal(err)
		}
		for _, dst := range []netip.AddrPort{r.V4(8080), r.V4(9090)} {
			if app, err := w.DialApp(t.Context(), dst, stealtest.Source); err == nil {
				app.Conn.Close()
			}
		}
		if err := w.Close(); err != nil {
			t.Fatal(err)
		}
		if err := att.Close(); err != nil {
			t.Fatal(err)
		}
		if err := Probe(); err != nil {
			t.Fatal(err)
		}
	}
	round() // warm up lazily opened descriptors
	before := openFiles(t)
	for range 10 {
		round()
	}
	wait.Until(t, "descriptors to be closed", func() bool { return openFiles(t) <= before })
}

// openFiles returns the number of open descriptors.
func openFiles(t *testing.T) int {
	t.Helper()
	list, err := os.ReadDir("/proc/self/fd")
	if err != nil {
		t.Fatal(err)
	}
	return len(list)
}

func BenchmarkAttach(b *testing.B) {
	requireSkLookup(b)
	ns, err := netns.New()
	if err != nil {
		b.Fatal(err)
	}
	defer ns.Close()
	beat, err := NewBeat()
	if err != nil {
		b.Fatal(err)
	}
	defer beat.Close()
	for b.Loop() {
		att, err := Attach(ns, beat, steal.Options{})
		if err != nil {
			b.Fatal(err)
		}
		if err := att.Close(); err != nil {
			b.Fatal(err)
		}
	}
}
