package bench

import (
	"context"
	"fmt"
	"io"
	"net"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"testing"
	"time"

	"trivet/bench/ends"
	"trivet/internal/netns/netnstest"
	"trivet/test/netsim"
)

// TestMain also plays the parts of designs, as trivet-bench does.
func TestMain(m *testing.M) {
	if len(os.Args) == 3 && os.Args[1] == PartCommand {
		ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
		err := ends.Run(ctx, os.Args[2])
		stop()
		if err != nil {
			fmt.Fprintln(os.Stderr, err)
			os.Exit(1)
		}
		return
	}
	os.Exit(m.Run())
}

func free() (cost, error) { return cost{}, nil }

func startApp(t *testing.T, at place) *application {
	t.Helper()
	a, err := newApp(at)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { a.close() })
	return a
}

func TestEveryDesignMovesAFile(t *testing.T) {
	a := startApp(t, here)
	w, err := newWorkshop(t.TempDir(), a.address(), "")
	if err != nil {
		t.Fatal(err)
	}
	defer func() {
		if err := w.close(); err != nil {
			t.Error(err)
		}
	}()
	for _, name := range allDesigns() {
		t.Run(name, func(t *testing.T) {
			if lacks := missing(name); lacks != "" || name == overSSH && os.Getuid() != 0 {
				t.Logf("not tested: needs root, or %s", lacks)
				return
			}
			d, err := w.build(name, false)
			if err != nil {
				t.Fatal(err)
			}
			defer func() {
				if err := d.stop(); err != nil {
					t.Error(err)
				}
			}()
			for _, in := range []bool{true, false} {
				f, err := transfer{here, in, 1}.run(d.entry, a, d.cost, 0)
				if err != nil || f[rate] <= 0 {
					t.Errorf("in: %t: %v, %v", in, f, err)
				}
				if _, ok := f[garbage]; ok != (d.procs[0].tell != "" && name != overStunnel) {
					t.Errorf("in: %t: the figures are %v", in, f)
				}
			}
		})
	}
}

func TestATransferHasToBeWhole(t *testing.T) {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer ln.Close()
	go func() {
		conn, err := ln.Accept()
		if err != nil {
			return
		}
		defer conn.Close()
		_, _ = io.ReadFull(conn, make([]byte, 2))
		_, _ = conn.Write([]byte{wantGift, 1, 2, 3})
	}()
	_, err = transfer{here, false, 1}.run(ln.Addr().String(), new(application), free, 0)
	if err == nil || !strings.Contains(err.Error(), "3 of 1048576 bytes") {
		t.Errorf("3 bytes for a MiB: %v", err)
	}
}

func TestOnlyNativeTunnelsGoOverTheSlowPathUnasked(t *testing.T) {
	for name, want := range map[string][2]bool{native: {true, true}, direct: {true, true}, splicing: {false, true}, overHAProxy: {false, false}} {
		for i, chosen := range []bool{false, true} {
			if got := (&tunnelBench{chosen: chosen}).onSlowPath(name); got != want[i] {
				t.Errorf("%s, chosen: %t: %t", name, chosen, got)
			}
		}
	}
}

func TestTheSlowPathIsSlow(t *testing.T) {
	netnstest.Require(t)
	path, err := newSlowPath()
	if err != nil {
		t.Fatal(err)
	}
	defer func() {
		if err := path.net.Close(); err != nil {
			t.Error(err)
		}
	}()
	a := startApp(t, path.laptop)
	began := time.Now()
	if _, err := (transfer{path.site, true, 1}).run(a.address(), a, free, 0); err != nil {
		t.Fatal(err)
	}
	// To connect, to be answered, and the file with its end.
	if took := time.Since(began); took < 3*2*slowDelay {
		t.Errorf("it took %s", took)
	}
	if c := path.net.Counters()[netsim.Pair{From: "site", To: "laptop"}]; c.Bytes < 1<<20 || c.Waited != c.Packets {
		t.Errorf("%+v", c)
	}
}
