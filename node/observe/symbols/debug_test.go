//go:build e2e

package symbols

import (
	"debug/elf"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"testing"
)

// split builds a stripped program, and its debug file in another directory.
func split(t *testing.T, flags ...string) (program, debug string) {
	program, debug = compile(t, "app", flags...), filepath.Join(t.TempDir(), "app.debug")
	run(t, "objcopy", "--only-keep-debug", program, debug)
	run(t, "objcopy", "--strip-all", "--add-gnu-debuglink="+debug, program)
	return program, debug
}

func TestDebugFiles(t *testing.T) {
	const buildID, otherID, noID = "-Wl,--build-id=0xabcdef12", "-Wl,--build-id=0xabcdef13", "-Wl,--build-id=none"
	const named, unnamed = "hidden", `app\+0x[0-9a-f]+`
	// A script gets the debug file as $1, that of another build as $2, and the program's
	// directory as $3. The process has a private /usr/lib/debug.
	for name, test := range map[string]struct{ flag, script, want string }{
		"beside":         {buildID, `cp $1 $3`, named},
		"subdirectory":   {buildID, `mkdir $3/.debug; cp $1 $3/.debug`, named},
		"global":         {buildID, `mkdir -p ./$3; cp $1 ./$3`, named},
		"build ID":       {buildID, `mkdir -p .build-id/ab; cp $1 .; ln -s ../../app.debug .build-id/ab/cdef12.debug`, named},
		"absolute link":  {buildID, `cp $1 .; ln -s /../usr/lib/debug/app.debug $3`, named},
		"checksum":       {noID, `cp $1 $3`, named},
		"other build ID": {buildID, `cp $2 $3`, unnamed},
		"other checksum": {noID, `cp $2 $3`, unnamed},
		"FIFO":           {buildID, `mkfifo $3/app.debug`, unnamed},
		"loop":           {buildID, `ln -s app.debug $3/app.debug`, unnamed},
		"magic link":     {buildID, `cp $1 gone; exec 7<gone; rm gone; ln -s /proc/$$/fd/7 $3/app.debug`, unnamed},
	} {
		t.Run(name, func(t *testing.T) {
			program, debug := split(t, test.flag)
			_, other := split(t, otherID)
			script := "mount -t tmpfs none /usr/lib/debug; cd /usr/lib/debug; " + test.script + "; exec $0"
			check(t, os.MkdirAll(debugDir, 0o755))
			p := start(t, "sh", "-ec", script, program, debug, other, filepath.Dir(program))
			p.expect(test.want, p.hidden)
		})
	}
}

func TestDebugRequestsOpenNoSecrets(t *testing.T) {
	program := compile(t, "app")
	p := start(t, program)
	data, err := os.ReadFile(program)
	check(t, err)
	order.PutUint16(data[16:], uint16(elf.ET_CORE))
	check(t, os.WriteFile(program+".core", data, 0o600))
	pid := uint32(p.cmd.Process.Pid)
	maps, err := readMaps(p.open, pid)
	check(t, err)
	open := func(path string) error {
		f, err := p.open(Request{Kind: KindDebug, PID: pid, Start: maps[0].start, End: maps[0].end, Path: path})
		if err == nil {
			f.Close()
		}
		return err
	}
	check(t, open("$ORIGIN/app"))
	for _, path := range []string{"$ORIGIN/app.core", "/etc/passwd", "/proc/version", "/dev/zero"} {
		if err := open(path); !errors.Is(err, ErrNotELF) {
			t.Errorf("open %s: %v, want a refusal", path, err)
		}
	}
}

func TestResolveGroupsUnnamedCodeByFunction(t *testing.T) {
	program := compile(t, "first", "-rdynamic", "-s")
	p := start(t, program)
	pid := uint32(p.cmd.Process.Pid)
	maps, err := readMaps(p.open, pid)
	check(t, err)
	m := maps[0]
	at := func(address uint64) Location { return Location{[]uint64{1, m.inode}, m.fileOffset(address)} }
	got := p.Resolve(pid, []Location{at(p.exported), at(p.hidden + 3), at(p.hidden), {[]uint64{1}, 0}})
	if want := fmt.Sprintf("[first first+%#x first+%#[1]x [unknown]]", m.fileOffset(p.hidden)); fmt.Sprint(got) != want {
		t.Errorf("Resolve = %s, want %s", got, want)
	}
}
