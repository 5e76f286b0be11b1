//go:build e2e

package worker

import (
	"archive/tar"
	"bytes"
	"context"
	"crypto/ed25519"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"trivet/internal/module/modbundle"
	"trivet/node/module/deploy"
	modulev1 "trivet/proto/trivet/module/v1"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/rowset"
	"trivet/test/kit/bpftest"
	"trivet/test/kit/deploytest"
	"trivet/test/kit/errtest"
	"trivet/test/kit/wait"
)

// archive returns a tar file with one entry, bypassing bundle validation.
func archive(t *testing.T, name, manifest string) []byte {
	t.Helper()
	var out bytes.Buffer
	w := tar.NewWriter(&out)
	err := w.WriteHeader(&tar.Header{Typeflag: tar.TypeReg, Name: name, Mode: 0o644, Size: int64(len(manifest)), Format: tar.FormatUSTAR})
	if err == nil {
		_, err = io.WriteString(w, manifest)
	}
	if err = errors.Join(err, w.Close()); err != nil {
		t.Fatal(err)
	}
	return out.Bytes()
}

// TestBadModules checks that each faulty module fails with a clear message, leaks
// no kernel objects and does not affect a healthy module.
func TestBadModules(t *testing.T) {
	rows := make(chan struct{}, 1)
	h, burst := newHost(t, workerArg), trigger(t, "burst-3")
	public, private, err := ed25519.GenerateKey(nil)
	if err != nil {
		t.Fatal(err)
	}
	m := deploytest.Connect(t, deploy.Config{
		Trusted: []ed25519.PublicKey{public},
		Check: func(ctx context.Context, b *modbundle.Bundle, _ *modulev1.Scope) error {
			return h.Check(ctx, b, Filter{})
		},
		Start: func(ctx context.Context, b *modbundle.Bundle, _ *modulev1.Scope) (deploy.Running, error) {
			w, err := h.Start(ctx, b, Filter{}, func(rowset.Block) {
				if b.Manifest.Name == "good" {
					select {
					case rows <- struct{}{}:
					default:
					}
				}
			})
			if err != nil {
				return nil, err
			}
			return w, nil
		},
	})
	signature := func(bundle []byte) []byte { return modbundle.Sign(private, modbundle.DigestOf(bundle)) }
	good := bundle(t, "good", burstObject, burstProgram, nil)
	if r := m.Deploy("good", good, signature(good)); r.GetProblem() != "" {
		t.Fatal(r)
	}
	kernel := func(program, attach, target string) []byte {
		return bundle(t, "bad", badObject, fmt.Sprintf("{name: %s, attach: %s, target: %s}", program, attach, target), nil)
	}
	guest := func(fault string) []byte {
		wasm, err := os.ReadFile(filepath.Join("testdata", fault+".wasm"))
		if err != nil {
			t.Fatal(err)
		}
		return bundle(t, "bad", burstObject, burstProgram, wasm)
	}
	endless := guest("endless")
	for _, c := range []struct {
		name   string
		bundle []byte
		// failsLater is set if the module starts and fails only once it receives
		// events.
		failsLater bool
		want       string
	}{
		{"unsafe program", kernel("null_deref", "rawTracepoint", "sched_process_exec"), false, "verifier rejected the program (null_deref)"},
		{"missing target", kernel("fine", "tracepoint", "sched/sched_process_missing"), false, "attach target not found (fine)"},
		{"missing field", kernel("missing_field", "btfTracepoint", "sched_process_exec"), false, "reads a field that this kernel lacks"},
		{"guest reads out of bounds", guest("beyond"), true, "out of bounds memory access"},
		{"infinite guest loop", endless, true, "exceeded the instruction limit"},
		{"infinite guest recursion", guest("recursion"), true, "guest"},
		{"guest exhausts memory", guest("greedy"), true, "out of bounds memory access"},
		{"guest declares too much memory", guest("huge"), false, "memory"},
		{
			"3 GB global variable", bundle(t, "bad", oversizedObject, "{name: oversized, attach: rawTracepoint, target: sched_process_exec}", nil),
			false, "sections need more than 128 MiB",
		},
		{"wrong ABI version", guest("version"), false, "unsupported ABI version 1, want 2"},
		{"truncated", endless[:len(endless)/2], false, "truncated"},
		{
			"trailing byte in the exports", bundle(t, "bad", burstObject, burstProgram, []byte("\x00asm\x01\x00\x00\x00\x07\x02\x00\x0c")),
			false, "export section has trailing bytes",
		},
		{"oversized manifest", archive(t, modbundle.ManifestFile, strings.Repeat("#", 1<<20)), false, "module.yaml has 1048576 bytes"},
		{"path traversal", archive(t, "../../etc/crontab", "* * * * * root reboot"), false, `unexpected file "../../etc/crontab"`},
	} {
		t.Run(c.name, func(t *testing.T) {
			before := bpftest.List(t)
			r := m.Deploy("bad", c.bundle, signature(c.bundle))
			if c.failsLater {
				if r.GetProblem() != "" {
					t.Fatal(r)
				}
				for r = nil; r == nil; {
					burst()
					select {
					case report := <-m.Reports:
						r = report.GetResult()
					case <-time.After(20 * time.Millisecond):
					}
				}
			}
			t.Log(r.GetProblem())
			if r.GetModule() != "bad" || !strings.Contains(r.GetProblem(), c.want) || len(r.GetProblem()) > 4<<10 {
				t.Errorf("response = %v\nwant a failure with %q", r, c.want)
			}
			bpftest.WantGone(t, before)
			for len(rows) > 0 {
				<-rows
			}
			burst()
			<-rows
		})
	}
	t.Run("long kernel loop", func(t *testing.T) {
		before := bpftest.List(t)
		raw := kernel("long_loop", "rawTracepoint", "sched_process_exec")
		r, want := m.Deploy("bad", raw, signature(raw)), "(long_loop): it is too complex or does not terminate"
		if r.GetProblem() == "" {
			// This kernel accepts the loop, so the default budget must detach it.
			r, want = triggerUntilResponse(t, m, trigger(t, "spin-1")), "exceeding its CPU budget"
		}
		t.Log(r.GetProblem())
		if !strings.Contains(r.GetProblem(), want) {
			t.Errorf("response = %v\nwant a failure with %q", r, want)
		}
		bpftest.WantGone(t, before)
	})
	if r := m.Deploy("bad", endless, signature(good)); !strings.Contains(r.GetProblem(), "not signed by a trusted key") {
		t.Errorf("Deploy() with another bundle's signature = %v, want a signature error", r)
	}
}

func TestPanicReachesTheUser(t *testing.T) {
	b := open(t, bundle(t, "bad", burstObject, burstProgram, []byte("\x00asm\x01\x00\x00\x00")))
	if err := newHost(t, panickingArg).Check(t.Context(), b, Filter{}); !errtest.Is(err, "ABORTED: worker crashed: panic: planted") {
		t.Errorf("Check() = %v, want the panic", err)
	}
}

// triggerUntilResponse calls fire until the agent sends a response. The load grows
// with the number of CPUs, as the default budget does.
func triggerUntilResponse(t *testing.T, m *deploytest.Manager, fire func()) (resp *nodev1.ModuleResult) {
	t.Helper()
	wait.Until(t, "agent reports a failure", func() bool {
		var wg sync.WaitGroup
		for range 2 + runtime.NumCPU()/8 {
			wg.Go(fire)
		}
		wg.Wait()
		select {
		case report := <-m.Reports:
			resp = report.GetResult()
		default:
		}
		return resp != nil
	})
	return resp
}

// TestMemoryLimit allocates directly, because oversized objects are refused earlier.
func TestMemoryLimit(t *testing.T) {
	t.Parallel()
	const child = "TRIVET_TEST_ALLOCATE"
	if os.Getenv(child) != "" {
		if err := limitMemory(); err != nil {
			t.Fatal(err)
		}
		runtime.KeepAlive(make([]byte, 4*memoryLimit))
		return
	}
	cmd := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^TestMemoryLimit$")
	cmd.Env = append(os.Environ(), child+"=1")
	out, err := cmd.CombinedOutput()
	if err == nil || !slices.ContainsFunc(strings.Split(string(out), "\n"), outOfMemory.MatchString) {
		t.Errorf("allocation beyond the limit: error = %v, want out of memory; output:\n%s", err, out)
	}
}
