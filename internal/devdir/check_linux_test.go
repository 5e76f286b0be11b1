package devdir

import (
	"errors"
	"io/fs"
	"os"
	"syscall"
	"testing"
	"testing/fstest"

	_ "trivet/test/kit/strict"
)

func TestCheck(t *testing.T) {
	t.Chdir(t.TempDir())
	var err error
	for dir, mode := range map[string]fs.FileMode{"own": 0o755, "open": 0o777, "sticky": 0o777 | fs.ModeSticky} {
		err = errors.Join(err, os.MkdirAll(dir+"/state", 0o700), os.Chmod(dir, mode))
	}
	for link, target := range map[string]string{"good": "own", "bad": "open/state", "open/back": "../own", "through": "open/back", "loop": "loop"} {
		err = errors.Join(err, os.Symlink(target, link))
	}
	if err != nil {
		t.Fatal(err)
	}
	for dir, want := range map[string]bool{
		"own": true, "own/new/dev": true, "sticky/state": true, "good/state": true, "loop": true,
		"open": false, "open/state": false, "sticky": false, "bad": false, "bad/new": false, "through/state": false,
	} {
		if err := Check(dir); (err == nil) != want {
			t.Errorf("Check(%q) = %v, want it accepted: %t", dir, err, want)
		}
	}
}

// Which groups a user has differs between machines, so the directories are made up.
func TestGroupThatMayWrite(t *testing.T) {
	const team = 54321
	for _, tc := range []struct {
		gid  uint32
		mode fs.FileMode
		want bool
	}{{0, 0o775, false}, {team, 0o755, false}, {team, 0o775, true}} {
		files := fstest.MapFS{"dir": {Mode: fs.ModeDir | tc.mode, Sys: &syscall.Stat_t{Uid: uint32(os.Geteuid()), Gid: tc.gid}}}
		info, err := files.Stat("dir")
		if err != nil {
			t.Fatal(err)
		}
		if got := isShared(t.TempDir(), info, true, new(syscall.Stat_t)); got != tc.want {
			t.Errorf("group %d, mode %v: shared = %t, want %t", tc.gid, tc.mode, got, tc.want)
		}
	}
}
