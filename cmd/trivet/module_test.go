//go:build e2e

package main

import (
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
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

func TestSavedEventsGiveTheSameRows(t *testing.T) {
	needs.Root(t)
	needs.Programs(t, "clang-14", "wasm-ld-14")
	fx := clitest.New(t, 1, commands...)
	dir, file := filepath.Join(t.TempDir(), "exits"), filepath.Join(t.TempDir(), "saved")
	run := func(wantFailure string, args ...string) string {
		t.Helper()
		out, stderr, code := fx.Run(append([]string{"module"}, args...)...)
		if (code == 0) != (wantFailure == "") || !strings.Contains(stderr, wantFailure) {
			t.Fatalf("module %q: exit %d, want the failure %q:\n%s", args, code, wantFailure, stderr)
		}
		return out
	}
	edit := func(name, from, to string) {
		t.Helper()
		text, err := os.ReadFile(filepath.Join(dir, name))
		if err != nil || !strings.Contains(string(text), from) {
			t.Fatalf("%s lacks %q (error: %v)", name, from, err)
		}
		if err := os.WriteFile(filepath.Join(dir, name), []byte(strings.Replace(string(text), from, to, 1)), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	run("", "init", dir, "--wasm")
	const uid = 4_000_000 // above those of other processes
	exits := exec.CommandContext(t.Context(), "sh", "-c", "while sleep 0.1; do :; done")
	exits.SysProcAttr = &syscall.SysProcAttr{Credential: &syscall.Credential{Uid: uid}}
	if err := exits.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = exits.Wait() })

	args := []string{"run", dir, "--param", fmt.Sprint("min_uid=", uid), "--count", "3", "--columns", "cgroup,command,exits", "-o", "jsonl"}
	live := run("", append(args, "--save-events", file)...)
	run("no WebAssembly guest", "run", "exec-snoop", "--save-events", file) // must keep the file
	run("cannot keep an event out", append(args, "--save-events", file, "--filter", "command=sleep")...)
	edit("program.bpf.c", "uid < min_uid", "uid <= min_uid")
	if replayed := run("", append(args, "--events", file)...); replayed != live || !strings.Contains(live, "sleep") {
		t.Errorf("rows of the saved events:\n%swant:\n%s", replayed, live)
	}
	edit("logic.c", "used = 0;", "__builtin_trap();")
	run("unreachable in", "run", dir, "--events", file)
	edit("event.h", "u32 uid", "u64 uid")
	run("the field uid (4 bytes", "run", dir, "--events", file)
}
