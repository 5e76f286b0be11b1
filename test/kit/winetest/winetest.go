//go:build e2e && linux

// Package winetest runs the Windows build of trivet under Debian's Wine.
//
// A [Machine] has only the drive C:, so its programs cannot fall back on Linux's files.
// Wine resolves names with the C library. Its processes therefore get an /etc of their
// own, in which the file hosts is a link to that of Windows.
//
// Wine 8 has no Unix sockets, and Go programs cannot use UDP there. It stores access control
// lists as file modes. It has no User Account Control, and the user is an administrator.
package winetest

import (
	"bytes"
	"cmp"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
	"trivet/test/kit/overlay"
	"trivet/test/kit/strict"
)

const (
	// Debian's wrappers in /usr/bin need the real /etc.
	winePath, serverPath = "/usr/lib/wine/wine64", "/usr/lib/wine/wineserver64"
	// timeout bounds a command. Only a failing test reaches it.
	timeout = 3 * time.Minute
)

// HostsFile is the path of the hosts file for [Machine.Path].
const HostsFile = `C:\windows\system32\drivers\etc\hosts`

// A Machine is an installation of Windows. Its PATH has trivet.exe and app.exe, which
// testdata/app describes.
type Machine struct {
	// Env is added to the environment of commands.
	Env []string

	dir   string
	enter []string
}

// Start returns a new Machine, whose processes end with the test. enter is a command, such as
// nsenter, that runs its further arguments on the Linux host for the Machine. It may be empty.
func Start(t *testing.T, enter ...string) *Machine {
	t.Helper()
	needs.Root(t)
	needs.Machine(t)
	needs.Programs(t, winePath, "clang", "lld-link")
	m := &Machine{dir: t.TempDir(), enter: enter}
	m.makeEtc(t)
	must(t, os.Mkdir(m.prefix(), 0o700))
	// The server creates all sockets, so it decides the network namespace.
	server := harness.Launch(t, m.onHost(m.dir, serverPath, "--foreground", "--persistent"))
	t.Cleanup(func() {
		kill := m.onHost(m.dir, serverPath, "--kill") // the server of this prefix, after its programs
		must(t, exec.Command(kill.Path, kill.Args...).Run())
		<-server.Done()
	})
	must(t, server.WaitUntil(harness.Deadline(t, timeout), func() error {
		if sockets, _ := filepath.Glob(filepath.Join(m.dir, "wine-*/server-*/socket")); len(sockets) == 0 {
			return errors.New("the Wine server has no socket")
		}
		return nil
	}))
	boot := harness.Launch(t, m.onHost(m.dir, winePath, "wineboot", "--init"))
	bin := filepath.Join(m.dir, "bin")
	must(t, os.Mkdir(bin, 0o700))
	Build(t, "build", "-o", bin, "trivet/test/kit/winetest/testdata/app")
	Build(t, "build", "-tags", strict.Tag, "-o", bin, "trivet/cmd/trivet")
	if code, err := boot.Wait(harness.Deadline(t, timeout)); code != 0 || err != nil {
		t.Fatalf("wineboot: exit %d, %v: %s", code, err, boot.Stderr())
	}
	must(t, errors.Join(
		os.Rename(bin, m.Path(`C:\bin`)),
		os.Mkdir(m.Path("."), 0o755),
		os.Remove(filepath.Join(m.prefix(), "dosdevices", "z:")),
	))
	m.WriteFile(t, HostsFile, "127.0.0.1 localhost\r\n")
	m.addProcessPrng(t)
	return m
}

// Build runs the go command for Windows, on a source tree with the patches for Wine.
func Build(t *testing.T, args ...string) {
	t.Helper()
	index, err := overlay.Write(t.Context(), t.TempDir(), patches)
	must(t, err)
	cmd := exec.Command("go", slices.Insert(args, 1, "-overlay", index, "-ldflags=-s -w")...)
	cmd.Env = append(os.Environ(), "GOOS=windows", "GOARCH=amd64", "CGO_ENABLED=0")
	run(t, cmd)
}

func run(t *testing.T, cmd *exec.Cmd) {
	t.Helper()
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("%s: %v\n%s", cmd, err, out)
	}
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func (m *Machine) prefix() string { return filepath.Join(m.dir, "prefix") }

func (m *Machine) makeEtc(t *testing.T) {
	const noFonts = `<fontconfig><cachedir prefix="xdg">fonts</cachedir></fontconfig>` // without a file, programs warn
	etc := filepath.Join(m.dir, "etc")
	must(t, os.MkdirAll(filepath.Join(etc, "fonts"), 0o755))
	must(t, os.WriteFile(filepath.Join(etc, "fonts", "fonts.conf"), []byte(noFonts), 0o644))
	run(t, exec.Command("cp", "/etc/passwd", "/etc/group", "/etc/ld.so.cache", etc))
	must(t, os.WriteFile(filepath.Join(etc, "nsswitch.conf"), []byte("hosts: files\n"), 0o644))
	must(t, os.Symlink(m.Path(HostsFile), filepath.Join(etc, "hosts")))
}

// addProcessPrng supplies the one function that the Go runtime needs and Wine 8 lacks.
func (m *Machine) addProcessPrng(t *testing.T) {
	empty, dll := filepath.Join(m.dir, "empty.obj"), m.Path(`C:\windows\system32\bcryptprimitives.dll`)
	if _, err := os.Stat(dll); err == nil {
		return
	}
	run(t, exec.Command("clang", "--target=x86_64-pc-windows-msvc", "-x", "c", "-c", os.DevNull, "-o", empty))
	run(t, exec.Command("lld-link", "/dll", "/noentry", "/export:ProcessPrng=advapi32.SystemFunction036", "/out:"+dll, empty))
}

// onHost returns a Linux command with the Machine's /etc and environment.
func (m *Machine) onHost(dir string, args ...string) harness.Command {
	argv := slices.Concat(m.enter, []string{
		"unshare", "--mount", "sh", "-c", `mount --bind "$0" /etc && exec "$@"`, filepath.Join(m.dir, "etc"),
		"env", "-i", "-C", dir, "LANG=C.UTF-8", "HOME=" + m.dir, "TMPDIR=" + m.dir, "WINEPREFIX=" + m.prefix(), `WINEPATH=C:\bin`,
		"WINEDEBUG=" + cmp.Or(os.Getenv("WINEDEBUG"), "-all"), "WINEDLLOVERRIDES=mscoree,mshtml,winemenubuilder.exe=",
	}, m.Env, args)
	return harness.Command{Name: "wine", Path: argv[0], Args: argv[1:]}
}

// Command returns a command that runs a Windows program in the directory C:\work.
func (m *Machine) Command(args ...string) harness.Command {
	return m.onHost(m.Path("."), append([]string{winePath}, args...)...)
}

// Run runs a [Machine.Command] to completion.
func (m *Machine) Run(t *testing.T, args ...string) harness.Result {
	t.Helper()
	var out bytes.Buffer
	cmd := m.Command(args...)
	cmd.Stdout = &out
	p := harness.Launch(t, cmd)
	code, err := p.Wait(harness.Deadline(t, timeout))
	if err != nil {
		t.Fatalf("%s: %v\n%s", args, err, p.Stderr())
	}
	return harness.Result{Code: code, Out: out.String(), Err: p.Stderr()}
}

// MustRun returns the trimmed output of a program that must succeed.
func (m *Machine) MustRun(t *testing.T, args ...string) string {
	t.Helper()
	r := m.Run(t, args...)
	if r.Code != 0 {
		t.Fatalf("%s: exit %d\n%s%s", args, r.Code, r.Out, r.Err)
	}
	return strings.TrimSpace(r.Out)
}

// Path returns the Linux path of a file on C:. A relative name is in C:\work.
func (m *Machine) Path(name string) string {
	name, absolute := strings.CutPrefix(name, `C:\`)
	if !absolute {
		name = `work\` + name
	}
	return filepath.Join(m.prefix(), "drive_c", strings.ReplaceAll(name, `\`, "/"))
}

// WriteFile writes the file at a [Machine.Path], and creates its directory.
func (m *Machine) WriteFile(t *testing.T, name, content string) {
	t.Helper()
	must(t, os.MkdirAll(filepath.Dir(m.Path(name)), 0o755))
	must(t, os.WriteFile(m.Path(name), []byte(content), 0o755))
}

// ReadFile returns the content of the file at a [Machine.Path].
func (m *Machine) ReadFile(t *testing.T, name string) string {
	t.Helper()
	data, err := os.ReadFile(m.Path(name))
	must(t, err)
	return string(data)
}
