//go:build e2e

package foreign

import (
	"errors"
	"fmt"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"strings"
	"sync"
	"testing"

	"trivet/internal/errs"
	"trivet/internal/module/bpfobject"
	"trivet/internal/module/modinfer"
	"trivet/node/module/ebpf"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

var compileUser = sync.OnceValues(exec.Command("sh", "-c", `clang -O2 -g -target bpfel -I/usr/include/$(uname -m)-linux-gnu -c testdata/user.bpf.c -o - `+
	map[string]string{"amd64": "-D__TARGET_ARCH_x86 -D__x86_64__", "arm64": "-D__TARGET_ARCH_arm64"}[runtime.GOARCH]).Output)

// traceUser runs testdata/user.c under one program of user.bpf.c, until there are n rows. It
// returns them and the process ID.
func traceUser(t *testing.T, program, function string, n uint64) (*Rows, int) {
	t.Helper()
	needs.Programs(t, "clang", "gcc")
	app := filepath.Join(t.TempDir(), "app")
	must(t, exec.Command("gcc", "-o", app, "testdata/user.c").Run())
	object, err := compileUser()
	must(t, err)
	o := modinfer.Overrides{Programs: []string{program}, Targets: []string{app + ":" + function}}
	if program == "left" {
		o.Output = "events" // it also prints
	}
	b, err := Resolve(object, o)
	must(t, err)
	rows := new(Rows)
	w := start(t, b, rows.Append)
	cmd := exec.Command(app)
	input, err := cmd.StdinPipe()
	must(t, err)
	must(t, cmd.Start())
	// Stacks have names only while the process lives.
	wait.Until(t, "the rows arrive", func() bool { return rows.Sum("", nil) >= n })
	input.Close()
	must(t, cmd.Wait())
	stop(t, w)
	rows.Check(t, "", nil, n, n)
	return rows, cmd.Process.Pid
}

func TestPrintk(t *testing.T) {
	t.Parallel()
	rows, pid := traceUser(t, "print", "leaf", 12)
	for message, n := range map[string]uint64{
		"plain": 2, "stack 1 of 2": 1, "stack 2 of 2": 1, "many -1 ff one 4": 1, "many -1 ff two 4": 1,
		"[invalid format] float %f": 2, "first 1": 1, "later 2": 1,
	} {
		rows.Check(t, "", Row{"pid": pid, "tid": pid, "command": "app", "message": message, "truncated": false}, n, n)
	}
	rows.Check(t, "", Row{"message": strings.Repeat(" ", 515), "truncated": true}, 2, 2)
}

func TestPrintkBesideEvents(t *testing.T) {
	needs.Programs(t, "clang")
	object, err := compileUser()
	must(t, err)
	b, err := Resolve(object, modinfer.Overrides{Programs: []string{"left"}, Targets: []string{"./app:main.(*T).F"}})
	must(t, err)
	m := b.Manifest
	if m.Events != "events" || len(m.Tables) != 1 || m.Tables[0].Name != "printk" {
		t.Errorf("got events %q and tables %+v, want events and printk", m.Events, m.Tables)
	}
	if p := m.Programs[0]; !filepath.IsAbs(p.Binary) || p.Target != "main.(*T).F" {
		t.Errorf("got %+v, want an absolute path and the whole name", p)
	}
}

func TestUserStacks(t *testing.T) {
	for _, program := range []string{"entered", "left"} {
		t.Run(program, func(t *testing.T) {
			t.Parallel()
			rows, _ := traceUser(t, program, "leaf", 2)
			stack := regexp.MustCompile(";main;(first;|second;)?leaf$")
			rows.Check(t, "", Row{"frames": stack, "by_id": stack}, 2, 2)

			object, err := compileUser()
			must(t, err)
			b, err := Resolve(object, modinfer.Overrides{Programs: []string{program}, Targets: []string{"app:leaf"}})
			must(t, err)
			if caveats := fmt.Sprint(b.Manifest.Caveats); !strings.Contains(caveats, "may lack the direct caller") {
				t.Errorf("caveats = %s, want one about the direct caller", caveats)
			}
		})
	}
}

func TestUSDTIsRefused(t *testing.T) {
	t.Parallel()
	// These declarations stand for libbpf's usdt.bpf.h.
	object := compile(t, `struct { int (*type)[2]; } __bpf_usdt_specs __attribute__((weak, section(".maps")));
		__attribute__((section("usdt"))) int p(void *c) { return 0; }`)
	_, err := Resolve(object, modinfer.Overrides{})
	if !errors.Is(err, bpfobject.ErrUSDT) || !strings.Contains(errs.From(err).Hint, "put a uprobe") {
		t.Errorf("Resolve() = %v, want a refusal that suggests a uprobe", err)
	}
}

func TestDemangledNameIsRefused(t *testing.T) {
	t.Parallel()
	object := compile(t, `int n; __attribute__((section("uprobe"))) int p(void *c) { return n++; }`)
	_, err := Resolve(object, modinfer.Overrides{Targets: []string{"*:shop::parse"}})
	if !strings.Contains(fmt.Sprint(err), "give the mangled name of shop::parse") {
		t.Errorf("Resolve() = %v, want a request for the mangled name", err)
	}
}

func TestUnloadableObjectsNameTheFix(t *testing.T) {
	t.Parallel()
	for _, c := range []struct{ section, value, want string }{
		{"uprobe/./server/main:f", "1", "--target [PROGRAM=]BINARY:FUNCTION"},
		{"raw_tp/sys_enter", "__builtin_memcmp(c, c + 99, n)", "with a loop"},
	} {
		source := fmt.Sprintf(`int n; __attribute__((section(%q))) int p(char *c) { return n += %s; }`, c.section, c.value)
		if _, err := Resolve(compile(t, source), modinfer.Overrides{}); err == nil || !strings.Contains(errs.From(err).Hint, c.want) {
			t.Errorf("%s: Resolve() = %v, want the hint %q", c.section, err, c.want)
		}
	}
}

func TestUserTypeIsNotBlamedOnTheKernel(t *testing.T) {
	needs.Root(t)
	b, err := Resolve(compile(t, `struct app_data { int a; } __attribute__((preserve_access_index));
		int n; __attribute__((section("uprobe/libc.so.6:malloc"))) int p(struct app_data *d) { n += d->a; return 0; }`), modinfer.Overrides{})
	must(t, err)
	if _, err := ebpf.NewLoader().Load(b); !strings.Contains(fmt.Sprint(err), "CO-RE for app_data.a, but only the kernel's types") {
		t.Errorf("Load() = %v, want an error about relocating a type of the traced program", err)
	}
}
