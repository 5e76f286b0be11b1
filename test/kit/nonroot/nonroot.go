// Package nonroot lets tests that run as root start commands as an ordinary user.
package nonroot

import (
	"os"
	"os/exec"
	"slices"
	"testing"
)

// ID is the user and the group of [Args].
const ID = "4242"

// WithTUN returns a prefix for a command line. The command gets a private /dev/net/tun,
// which ordinary users may open if usable is set, as on a laptop.
func WithTUN(usable bool) []string {
	mode := "600"
	if usable {
		mode = "666"
	}
	const script = `mount -t tmpfs -o mode=755 tmpfs /dev/net && mknod -m "$0" /dev/net/tun c 10 200 && exec "$@"`
	return []string{"unshare", "--mount", "sh", "-c", script, mode}
}

// Args returns the command line that runs args in / without privileges.
func Args(args ...string) []string {
	dropRoot := []string{"setpriv", "--reuid", ID, "--regid", ID, "--clear-groups", "--pdeathsig", "keep", "env", "-C", "/", "TMPDIR=/tmp"}
	return slices.Concat(WithTUN(true), dropRoot, args)
}

// Dir returns a temporary directory that all users can write, with a copy of each file.
func Dir(t testing.TB, files ...string) string {
	t.Helper()
	check := func(err error) {
		if err != nil {
			t.Fatal(err)
		}
	}
	dir, err := os.MkdirTemp("/tmp", "trivet-nonroot")
	check(err)
	t.Cleanup(func() { check(os.RemoveAll(dir)) })
	check(os.Chmod(dir, 0o777))
	for _, file := range files {
		// A fork in this process could inherit the open file, which then cannot be executed.
		check(exec.Command("install", "-m", "755", file, dir).Run())
	}
	return dir
}
