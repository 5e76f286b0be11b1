//go:build e2e

package uprobe

import (
	"bytes"
	"debug/elf"
	"encoding/binary"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"golang.org/x/sys/unix"

	"trivet/test/kit/containerdtest"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

// compile builds a static program that calls the function traced once.
func compile(t *testing.T, path string) {
	t.Helper()
	needs.Programs(t, "cc")
	cmd := exec.Command("cc", "-static", "-x", "c", "-o", path, "-")
	cmd.Stdin = strings.NewReader("int traced(void) { return 0; } int main(void) { return traced(); }")
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("cc: %v\n%s", err, out)
	}
}

// newCounter returns a program that counts its runs, and a function that returns and
// resets the count.
func newCounter(t *testing.T) (*ebpf.Program, func() uint64) {
	needs.Root(t)
	m, err := ebpf.NewMap(&ebpf.MapSpec{Type: ebpf.Array, KeySize: 4, ValueSize: 8, MaxEntries: 1})
	check(t, err)
	t.Cleanup(func() { m.Close() })
	prog, err := ebpf.NewProgram(&ebpf.ProgramSpec{Type: ebpf.Kprobe, License: "GPL", Instructions: asm.Instructions{
		asm.LoadMapValue(asm.R1, m.FD(), 0), asm.Mov.Imm(asm.R0, 1), asm.StoreXAdd(asm.R1, asm.R0, asm.DWord), asm.Mov.Imm(asm.R0, 0), asm.Return(),
	}})
	check(t, err)
	return prog, func() (n uint64) {
		check(t, m.Lookup(uint32(0), &n), m.Put(uint32(0), uint64(0)))
		return n
	}
}

// mountOverlay returns a new writable view of lower.
func mountOverlay(t *testing.T, lower string) string {
	dir := t.TempDir()
	check(t, unix.Mount("tmpfs", dir, "tmpfs", 0, ""))
	t.Cleanup(func() { check(t, unix.Unmount(dir, unix.MNT_DETACH)) })
	check(t, os.Mkdir(dir+"/upper", 0o755), os.Mkdir(dir+"/work", 0o755), os.Mkdir(dir+"/merged", 0o755),
		unix.Mount("overlay", dir+"/merged", "overlay", 0, fmt.Sprintf("lowerdir=%s,upperdir=%s/upper,workdir=%[2]s/work", lower, dir)))
	return dir + "/merged"
}

func TestContainers(t *testing.T) {
	d := containerdtest.Start(t)
	const name = "/libtraced.so.1"
	layer := t.TempDir()
	compile(t, layer+name)
	prog, takeCount := newCounter(t)
	s, err := Attach(t.Context(), []*Probe{{Name: "p", Binary: "libtraced", Symbol: "traced", Return: true, Program: prog}})
	check(t, err)
	defer s.Close()

	start := func(id, dir string) *containerdtest.Container {
		return d.Run(t, containerdtest.Spec{ID: id, Mounts: map[string]string{"/usr/lib": dir}})
	}
	waitForState := func(files, references int, warning string) {
		t.Helper()
		wait.For(t, wait.Timeout, "probes follow the containers", func() error {
			total := 0
			s.mu.Lock()
			for _, n := range s.files {
				total += n
			}
			s.mu.Unlock()
			if got := strings.Join(s.Warnings(), "\n"); s.Files() != files || total != references ||
				!strings.Contains(got, warning) || (warning == "" && got != "") {
				return fmt.Errorf("%d files, %d references, warnings %q", s.Files(), total, got)
			}
			return nil
		})
	}
	wantCount := func(want uint64, containers ...*containerdtest.Container) {
		t.Helper()
		for _, c := range containers {
			check(t, exec.Command("nsenter", "--mount", "--target", fmt.Sprint(c.PID), "/usr/lib"+name).Run())
			if got := takeCount(); got != want {
				t.Errorf("one call in container %s was counted %d times, want %d", c.ID, got, want)
			}
		}
	}
	waitForState(0, 0, "attached to no file")

	hostileDir := t.TempDir()
	check(t, unix.Mkfifo(hostileDir+"/libtraced.so.2", 0o666),
		os.Symlink(layer+name, hostileDir+"/libtraced.so.3"), os.Symlink("../../../.."+layer+name, hostileDir+"/libtraced.so.4"),
		os.Symlink("/greeter", hostileDir+"/libtraced.so.1")) // a stripped Go program
	hostile := start("hostile", hostileDir)
	waitForState(0, 1, "not in the symbol tables (and 1 more)")
	hostile.Remove(t)

	viewB := mountOverlay(t, layer)
	a, b := start("a", mountOverlay(t, layer)), start("b", viewB)
	waitForState(1, 2, "")
	wantCount(1, a, b)

	// A copy-up keeps the size and modification time, but creates another inode.
	f, err := os.OpenFile(viewB+name, os.O_WRONLY, 0)
	check(t, err, f.Close())
	waitForState(2, 3, "")
	wantCount(1, a, b)

	b.Remove(t)
	waitForState(1, 1, "")
	wantCount(1, a)
	s.Close()
	wantCount(0, a)
}

// TestDamagedSectionTable overwrites each word of the section table in turn.
func TestDamagedSectionTable(t *testing.T) {
	path := filepath.Join(t.TempDir(), "program")
	compile(t, path)
	data, err := os.ReadFile(path)
	var h elf.Header64
	check(t, err, binary.Read(bytes.NewReader(data), binary.LittleEndian, &h))
	oversized := false
	for word := data[h.Shoff:]; len(word) >= 8; word = word[8:] {
		original := binary.LittleEndian.Uint64(word)
		binary.LittleEndian.PutUint64(word, ^uint64(0))
		_, results := locate(bytes.NewReader(data), nil, []*Probe{{Symbol: "traced"}})
		oversized = oversized || strings.Contains(fmt.Sprint(results), "exceeds")
		binary.LittleEndian.PutUint64(word, original)
	}
	if !oversized {
		t.Error("no oversized table was refused")
	}
}
