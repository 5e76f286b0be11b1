//go:build e2e

package uprobe

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

// startEcho starts a program that answers each newline with another. The result sends one
// and waits for the answer.
func startEcho(t *testing.T, cmd *exec.Cmd) (call func()) {
	t.Helper()
	in, err1 := cmd.StdinPipe()
	out, err2 := cmd.StdoutPipe()
	cmd.Stderr = os.Stderr
	check(t, err1, err2, cmd.Start())
	t.Cleanup(func() { check(t, in.Close(), cmd.Wait()) })
	return func() {
		t.Helper()
		_, err1 := io.WriteString(in, "\n")
		_, err2 := out.Read(make([]byte, 1))
		check(t, err1, err2)
	}
}

// uniqueName returns a name for a function that no other process of the machine has.
func uniqueName(t *testing.T) string { return fmt.Sprint(t.Name(), "_", os.Getpid()) }

func compileC(t *testing.T, source string, args ...string) {
	t.Helper()
	needs.Programs(t, "cc")
	cmd := exec.Command("cc", append([]string{"-x", "c", "-"}, args...)...)
	cmd.Stdin = strings.NewReader(source)
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("cc: %v\n%s", err, out)
	}
}

// compileEcho builds a program for startEcho that calls uniqueName for each newline. That
// function ends with a tail call.
func compileEcho(t *testing.T, path string) {
	t.Helper()
	compileC(t, fmt.Sprintf(`#include <unistd.h>
		__attribute__((optimize("O2"))) void %s(void) { getpid(); }
		int main(void) { for (char c; read(0, &c, 1) > 0; write(1, &c, 1)) %[1]s(); }`, uniqueName(t)), "-o", path)
}

func waitForFiles(t *testing.T, s *Set, want int) {
	t.Helper()
	wait.For(t, wait.Timeout, "probes follow the processes", func() error {
		if got := s.Files(); got != want {
			return fmt.Errorf("%d files, want %d; warnings %q", got, want, s.Warnings())
		}
		return nil
	})
}

func TestRunning(t *testing.T) {
	prog, takeCount := newCounter(t)
	dir := t.TempDir()
	compileEcho(t, dir+"/early")
	early := startEcho(t, exec.Command(dir+"/early"))
	s, err := Attach(t.Context(), []*Probe{{Name: "p", Binary: Running, Symbol: uniqueName(t), Program: prog}})
	check(t, err)
	defer s.Close()
	wantOneCall := func(what string, call func()) {
		t.Helper()
		call()
		if got := takeCount(); got != 1 {
			t.Errorf("one call in %s was counted %d times", what, got)
		}
	}
	waitForFiles(t, s, 1)
	wantOneCall("an older process", early)

	t.Run("later", func(sub *testing.T) {
		compileC(t, fmt.Sprintf("void %s(void) {}", uniqueName(t)), "-shared", "-o", dir+"/plugin")
		compileC(t, fmt.Sprintf(`#include <dlfcn.h>
			#include <unistd.h>
			int main(void) {
				for (char c; read(0, &c, 1) > 0; write(1, &c, 1))
					((void (*)(void))dlsym(dlopen("%s/plugin", RTLD_NOW), "%s"))();
			}`, dir, uniqueName(t)), "-o", dir+"/loader", "-ldl")
		loader := startEcho(sub, exec.Command(dir+"/loader"))
		loader()
		waitForFiles(sub, s, 2)
		takeCount()
		wantOneCall("a library that was loaded later", loader)

		// Two containers of one image.
		layer := sub.TempDir()
		compileEcho(t, layer+"/app")
		for range 2 {
			cmd := exec.Command(mountOverlay(sub, layer) + "/app")
			cmd.SysProcAttr = &syscall.SysProcAttr{Unshareflags: syscall.CLONE_NEWNS}
			contained := startEcho(sub, cmd)
			waitForFiles(sub, s, 3)
			wantOneCall("a container", contained)
		}
	})
	waitForFiles(t, s, 1)
	wantOneCall("the remaining process", early)
	if warnings := fmt.Sprint(s.Warnings()); strings.Contains(warnings, dir) || strings.Contains(warnings, "symbol") || strings.Contains(warnings, "no file") {
		t.Errorf("warnings: %s", warnings)
	}
}

// A container of trivet's own image has this program on another device.
func TestOwnProgramIsNotProbedThroughAnOverlay(t *testing.T) {
	needs.Root(t)
	self, err := os.Executable()
	check(t, err)
	const symbol = "trivet/node/module/uprobe.TestOwnProgramIsNotProbedThroughAnOverlay"
	source, err := os.Open(filepath.Join(mountOverlay(t, filepath.Dir(self)), filepath.Base(self)))
	check(t, err)
	code, err := unix.Mmap(int(source.Fd()), 0, os.Getpagesize(), unix.PROT_READ|unix.PROT_EXEC, unix.MAP_PRIVATE)
	check(t, err, source.Close())
	defer func() { check(t, unix.Munmap(code)) }()
	prog, _ := newCounter(t)
	s, err := Attach(t.Context(), []*Probe{{Name: "p", Binary: Running, Symbol: symbol, Program: prog}})
	check(t, err)
	defer s.Close()
	if s.Files() != 0 {
		t.Error("this program is probed")
	}
}

// The probes would go to the container's copy, while the others of its image count on them.
func TestCopyUpDuringSearchIsNoticed(t *testing.T) {
	needs.Root(t)
	layer := t.TempDir()
	old := time.Unix(1e9, 0)
	check(t, os.WriteFile(layer+"/app", []byte("code"), 0o755), os.Chtimes(layer+"/app", old, old))
	path := mountOverlay(t, layer) + "/app"
	source, err := os.Open(path)
	check(t, err)
	f := &file{source: source}
	defer f.close()
	f.stamp, err = readStamp(source)
	check(t, err)
	wait.Until(t, "the change time moves", func() bool {
		check(t, os.WriteFile(path, []byte("else"), 0), os.Chtimes(path, old, old))
		now, _ := readStamp(source)
		return now.changed != f.stamp.changed
	})
	if err := f.lease(); !errors.Is(err, errWriting) {
		t.Errorf("lease() = %v, want %v", err, errWriting)
	}
}

func TestRunningFileGetsAllProbesOrNone(t *testing.T) {
	usable, takeCount := newCounter(t)
	unusable, _ := newCounter(t)
	path := filepath.Join(t.TempDir(), "program")
	compileEcho(t, path)
	call := startEcho(t, exec.Command(path))
	s, err := Attach(t.Context(), []*Probe{
		{Name: "a", Binary: Running, Symbol: uniqueName(t), Program: usable},
		{Name: "b", Binary: Running, Symbol: uniqueName(t), Offset: 1 << 20, Program: unusable},
	})
	check(t, err)
	defer s.Close()
	wait.Until(t, "the file is reported", func() bool { return strings.Contains(fmt.Sprint(s.Warnings()), "programs a, b skip") })
	call()
	if got := takeCount(); got != 0 {
		t.Errorf("the other program ran %d times", got)
	}
}

// Probes that stayed in an overwritten file would corrupt its new content.
func TestWriterWaitsForDetachment(t *testing.T) {
	prog, _ := newCounter(t)
	path := filepath.Join(t.TempDir(), "program")
	compile(t, path)
	s, err := Attach(t.Context(), []*Probe{{Name: "p", Binary: path, Symbol: "traced", Program: prog}})
	check(t, err)
	defer s.Close()
	content, err := os.ReadFile(path)
	check(t, err)
	source, err := os.Open(path)
	check(t, err)
	code, err := unix.Mmap(int(source.Fd()), 0, len(content), unix.PROT_READ|unix.PROT_EXEC, unix.MAP_PRIVATE)
	check(t, err, source.Close())
	defer func() { check(t, unix.Munmap(code)) }()
	if bytes.Equal(code, content) {
		t.Fatal("a mapping of the file has no breakpoint")
	}
	f, err := os.OpenFile(path, os.O_WRONLY, 0)
	check(t, err)
	defer f.Close()
	if !bytes.Equal(code, content) {
		t.Error("the file is open for writing while it is probed")
	}
	wait.Until(t, "the writer is reported", func() bool { return strings.Contains(fmt.Sprint(s.Warnings()), errWriting.Error()) })
	check(t, f.Close())
	waitForFiles(t, s, 1)
}

// A build job or a server with plug-ins runs many files, and each of them is traced.
func TestManyFilesOfOneContainer(t *testing.T) {
	const files = 40
	prog, takeCount := newCounter(t)
	dir := t.TempDir()
	compileEcho(t, dir+"/app")
	var calls []func()
	for i := range files {
		copied := fmt.Sprint(dir, "/copy", i)
		check(t, exec.Command("cp", dir+"/app", copied).Run())
		calls = append(calls, startEcho(t, exec.Command(copied)))
	}
	s, err := Attach(t.Context(), []*Probe{{Name: "p", Binary: Running, Symbol: uniqueName(t), Program: prog}})
	check(t, err)
	defer s.Close()
	waitForFiles(t, s, files)
	for _, call := range calls {
		call()
	}
	if got := takeCount(); got != files {
		t.Errorf("a call in each of %d files was counted %d times", files, got)
	}
}

func TestGoFunctions(t *testing.T) {
	for name, flags := range map[string][]string{
		"with symbols": nil,
		"stripped":     {"-ldflags=-s -w"},
		"stripped PIE": {"-ldflags=-s -w", "-buildmode=pie"},
		"with C code":  {"-ldflags=-s -w -linkmode=external", "-buildmode=pie"},
	} {
		t.Run(name, func(t *testing.T) {
			onEntry, takeEntries := newCounter(t)
			onReturn, takeReturns := newCounter(t)
			path := filepath.Join(t.TempDir(), "grow")
			build := exec.Command("go", append(append([]string{"build", "-o", path}, flags...), "./testdata/grow")...)
			build.Env = append(os.Environ(), "CGO_ENABLED=1")
			if out, err := build.CombinedOutput(); err != nil {
				t.Fatalf("go build: %v\n%s", err, out)
			}
			call := startEcho(t, exec.Command(path))
			s, err := Attach(t.Context(), []*Probe{
				{Name: "entry", Binary: path, Symbol: "main.descend", Program: onEntry},
				{Name: "return", Binary: path, Symbol: "main.descend", Program: onReturn, Return: true},
			})
			check(t, err)
			defer s.Close()
			call()
			if entries, returns := takeEntries(), takeReturns(); entries != 1000 || returns != 1000 {
				t.Errorf("1000 calls gave %d entries and %d returns", entries, returns)
			}
		})
	}
}
