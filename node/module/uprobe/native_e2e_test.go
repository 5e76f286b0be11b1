//go:build e2e

package uprobe

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"testing"

	"trivet/internal/module/modbundle"
	"trivet/test/kit/needs"
)

// A replaced return address aborts this program.
const unwindingSource = `
#include <ucontext.h>
namespace shop {
int parse(int n) { if (n % 2) throw n; return n; }
int parse(const char *) { return 0; }
struct Cart { bool operator==(int) { return true; } };
template <class T> T total(T n) { return n; }
namespace { int hidden() { return 1; } }
}
extern "C" int apply(int (*f)(int), int n) { return f(n) + 1; }

ucontext_t a, b;
char stack[1 << 16];
void yield(ucontext_t *from, ucontext_t *to) { swapcontext(from, to); }
void coroutine() { for (;;) yield(&b, &a); }

int main() {
	for (int i = 0; i < 4; i++)
		try { apply(shop::parse, i); } catch (int) {}
	apply([](int n) { return n; }, shop::parse(""));
	getcontext(&b);
	b.uc_stack = {stack, 0, sizeof(stack)};
	makecontext(&b, coroutine, 0);
	for (int i = 0; i < 3; i++) {
		shop::Cart() == shop::hidden();
		if (i) yield(&a, &b), shop::total(1); else shop::total(1.0);
	}
}`

func TestReturnProbesLeaveTheStackAlone(t *testing.T) {
	needs.Programs(t, "g++")
	path := t.TempDir() + "/app"
	cmd := exec.Command("g++", "-x", "c++", "-o", path, "-")
	cmd.Stdin = strings.NewReader(unwindingSource)
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("g++: %v\n%s", err, out)
	}
	var probes []*Probe
	counts := make(map[string]func() uint64)
	want := map[string]uint64{
		"_ZN4shop5parseEi": 2, "apply": 3, "_Z5yieldP10ucontext_tS0_": 3, "_ZN4shop5totalIiEET_S1_": 2,
		"_ZN4shop4CarteqEi": 3, "_ZN4shop12_GLOBAL__N_16hiddenEv": 3,
	}
	for name := range want {
		p := &Probe{Name: name, Binary: path, Symbol: name, Return: true}
		p.Program, counts[name] = newCounter(t)
		probes = append(probes, p)
	}
	s, err := Attach(t.Context(), probes)
	check(t, err)
	defer s.Close()
	check(t, exec.Command(path).Run())
	for name, take := range counts {
		if got := take(); got != want[name] {
			t.Errorf("%s returned %d times, want %d", name, got, want[name])
		}
	}
}

// An exception can pass through this C code, although its file has no .gcc_except_table.
func TestTailCallNeedsPrivilege(t *testing.T) {
	path := t.TempDir() + "/libapply.so"
	compileC(t, "int apply(int (*f)(int), int n) { return n ? f(n) : 0; }", "-O2", "-shared", "-o", path)
	f, err := os.Open(path)
	check(t, err)
	defer f.Close()
	plain, privileged := &Probe{Symbol: "apply", Return: true}, &Probe{Symbol: "apply", Return: true, Privileged: true}
	found, results := locate(f, nil, []*Probe{plain, privileged})
	if want := checkReturnProbes() == nil; errors.Is(results[plain], errRisky) != want || found[privileged].hijack != want || found[plain].hijack {
		t.Errorf("got %v without privileges, and %+v with them", results[plain], found[privileged])
	}
}

// compileSplitEcho is compileEcho with the symbols in path.debug.
func compileSplitEcho(t *testing.T, path string) {
	t.Helper()
	needs.Programs(t, "objcopy")
	compileEcho(t, path)
	check(t, exec.Command("objcopy", "--only-keep-debug", path, path+".debug").Run(),
		exec.Command("objcopy", "--strip-all", "--add-gnu-debuglink", path+".debug", path).Run())
}

func TestDebugLink(t *testing.T) {
	dir := t.TempDir()
	path := dir + "/app"
	compileSplitEcho(t, path)
	defer func(original string) { hostRoot = original }(hostRoot)
	hostRoot = t.TempDir()
	installed := hostRoot + "/usr/lib/debug" + dir
	check(t, os.MkdirAll(installed, 0o755), os.Link(path+".debug", installed+"/app.debug"))
	call := startEcho(t, exec.Command(path))
	for _, binary := range []string{path, Running} {
		prog, takeCount := newCounter(t)
		s, err := Attach(t.Context(), []*Probe{{Name: "p", Binary: binary, Symbol: uniqueName(t), Program: prog}})
		check(t, err)
		waitForFiles(t, s, 1)
		call()
		if got := takeCount(); got != 1 {
			t.Errorf("with binary %s, one call was counted %d times", binary, got)
		}
		s.Close()
	}
}

// A debug file can put a function at any offset of an inode that others share.
func TestUntrustedDebugFile(t *testing.T) {
	needs.Root(t)
	needs.Programs(t, "unshare")
	layer, dir := t.TempDir(), t.TempDir()
	compileSplitEcho(t, layer+"/app")
	startEcho(t, exec.Command("unshare", "--mount", "sh", "-c", `mount --bind "$0" "$1" && exec "$1/app"`, layer, dir))()
	linked := t.TempDir()
	check(t, os.Symlink(layer+"/app", linked+"/app"), exec.Command("install", "-o", "12345", layer+"/app.debug", linked).Run())
	for whose, binary := range map[string]string{"a container": dir + "/app", "a running container": Running, "a user": linked + "/app"} {
		prog, _ := newCounter(t)
		s, err := Attach(t.Context(), []*Probe{{Name: "p", Binary: binary, Symbol: uniqueName(t), Optional: true, Program: prog}})
		check(t, err)
		if s.Files() != 0 {
			t.Errorf("the debug file of %s has placed a probe", whose)
		}
		s.Close()
	}
}

func TestStrippedFunction(t *testing.T) {
	needs.Programs(t, "objcopy")
	path := t.TempDir() + "/app"
	compileC(t, "int twice(int n) { return 2 * n; } int main(void) { return twice(twice(twice(0))); }", "-O0", "-o", path)
	content, err := os.ReadFile(path)
	check(t, err)
	found, results := locate(bytes.NewReader(content), nil, []*Probe{{Symbol: "twice"}})
	var start uint64
	for p, sites := range found {
		check(t, results[p])
		start = sites.offsets[0]
	}
	check(t, exec.Command("objcopy", "--strip-all", path).Run())
	attach := func(kind modbundle.Kind, format string, offset uint64) (calls uint64, err error) {
		p := NewProbe(new(modbundle.Manifest), modbundle.Program{Name: "p", Attach: kind, Binary: path, Target: fmt.Sprintf(format, offset)})
		var takeCount func() uint64
		p.Program, takeCount = newCounter(t)
		s, err := Attach(t.Context(), []*Probe{p})
		if err != nil {
			return 0, err
		}
		defer s.Close()
		check(t, exec.Command(path).Run())
		return takeCount(), nil
	}
	for kind, format := range map[modbundle.Kind]string{modbundle.Uprobe: "app+%#x", modbundle.Uretprobe: "%#x"} {
		if calls, err := attach(kind, format, start); calls != 3 {
			t.Errorf("%v at %s: %d calls, %v; want 3", kind, format, calls, err)
		}
		if _, err := attach(kind, format, start+2); err == nil || !strings.Contains(err.Error(), fmt.Sprintf("starts at %#x", start)) {
			t.Errorf("%v inside the function: %v", kind, err)
		}
	}
}
