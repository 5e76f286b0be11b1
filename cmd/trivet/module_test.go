//go:build e2e

package main

import (
	"encoding/json"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"trivet/cmd/trivet/internal/cli/clitest"
	"trivet/test/kit/needs"
)

func TestModuleFromSourcesToRows(t *testing.T) {
	needs.Programs(t, "clang-14", "wasm-ld-14")
	fx := clitest.New(t, 1, commands...)
	dir := t.TempDir()
	at := func(name string) string { return filepath.Join(dir, name) }
	if err := os.CopyFS(at("src"), os.DirFS("../../modules/exec-snoop")); err != nil {
		t.Fatal(err)
	}
	ok := func(args ...string) string {
		t.Helper()
		out, stderr, code := fx.Run(args...)
		if code != 0 {
			t.Fatalf("%s: exit %d: %s", strings.Join(args, " "), code, stderr)
		}
		return out
	}
	wantError := func(text string, args ...string) {
		t.Helper()
		if _, stderr, code := fx.Run(append(args, "-o", "json")...); code == 0 || !strings.Contains(stderr, text) {
			t.Errorf("%s: exit %d: %s; want %s", strings.Join(args, " "), code, stderr, text)
		}
	}
	if out := ok("module", "build", at("src"), "--file", at("m")); !strings.Contains(out, "exec-snoop 1.0.0, sha256:") {
		t.Errorf("build output = %s, want name, version and digest", out)
	}
	const signaler = `#include "trivet.h"
char LICENSE[] SEC("license") = "GPL";
__u64 calls;
SEC("raw_tp/sched_process_exec") int notify(void *ctx) { calls++; return bpf_send_signal(0); }`
	if err := os.WriteFile(at("signal.bpf.c"), []byte(signaler), 0o644); err != nil {
		t.Fatal(err)
	}
	wantError("requires a privileged module", "module", "build", at("signal.bpf.c"), "--file", at("signal"))
	ok("module", "build", at("signal.bpf.c"), "--file", at("signal"), "--privileged")
	ok("module", "build", "exec-snoop", "--file", at("other"), "--key-file", at("key"))
	wantError("is not signed", "module", "inspect", at("m"), "--key-file", at("key.pub"))
	ok("module", "build", at("m"), "--file", at("m"), "--key-file", at("key"))
	ok("module", "inspect", at("m"), "--key-file", at("key.pub"))
	wantError("invalid ed25519 key", "module", "inspect", at("m"), "--key-file", at("key"))
	raw, err := os.ReadFile(at("m"))
	if err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(at("m"), []byte(strings.Replace(string(raw), "1.0.0", "6.6.6", 1)), 0o644); err != nil {
		t.Fatal(err)
	}
	wantError("is not signed", "module", "inspect", at("m"), "--key-file", at("key.pub"))
	if os.Getuid() != 0 {
		wantError("requires root", "module", "run", at("m"))
		return
	}
	stop := make(chan struct{})
	done := make(chan struct{})
	go func() { // generate exec events
		defer close(done)
		for {
			select {
			case <-stop:
				return
			default:
				_ = exec.Command("/bin/true").Run()
			}
		}
	}()
	out := ok("module", "run", at("m"), "--count", "3", "--filter", "path=/bin/true", "--columns", "pid,path", "-o", "jsonl")
	close(stop)
	<-done
	lines := strings.Split(strings.TrimSpace(out), "\n")
	if len(lines) != 3 {
		t.Fatalf("want 3 rows, got:\n%s", out)
	}
	var row struct {
		PID  int
		Path string
	}
	if err := json.Unmarshal([]byte(lines[0]), &row); err != nil || row.PID == 0 || row.Path != "/bin/true" || strings.Count(lines[0], ":") != 2 {
		t.Errorf("Unmarshal(%s) = %+v, %v; want a PID and a path", lines[0], row, err)
	}
}
