//go:build linux

package symbols

import (
	"errors"
	"os"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"

	"golang.org/x/sys/unix"
)

func check(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func TestFUSEIsRefused(t *testing.T) {
	dir := t.TempDir()
	check(t, os.WriteFile(dir+"/mountinfo", []byte(`7 1 0:999 / /a\040-\040ext4 rw shared:1 - fuse.ext4 ext4 rw`+"\n"), 0o600))
	if err := checkFileSystem(dir, &unix.Statx_t{Dev_minor: 999, Mnt_id: 7}); !errors.Is(err, errUserFileSystem) {
		t.Errorf("checkFileSystem() = %v, want %v", err, errUserFileSystem)
	}
}

func TestOpenerLimitsStalledCalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var o Opener
		release := make(chan struct{})
		hang := func() (*os.File, error) { <-release; return nil, ErrGone }
		for i := range 3 * maxStalled {
			if _, err := o.runBounded(strconv.Itoa(i/2), hang); !errors.Is(err, errStalled) {
				t.Fatalf("runBounded() = %v, want %v", err, errStalled)
			}
		}
		if len(o.stalled) != maxStalled {
			t.Errorf("%d calls are stalled", len(o.stalled))
		}
		close(release)
		synctest.Wait()
		if !o.admit("0") {
			t.Error("a process that responds again is still refused")
		}
	})
}

func TestKernelSymbols(t *testing.T) {
	k, err := parseKernel(strings.NewReader("1000 T outer\n1000 t alias\n1100 t inner\n1200 T _etext\n9000 t driver\t[module]\n"))
	check(t, err)
	got := appendFrames(nil, []uint64{0x1100, 0x1100, 0x1300, 0x9010, 0x900000}, false, k.appendName)
	if want := "[unknown];driver;[unknown];outer;inner"; string(got) != want {
		t.Errorf("stack = %q, want %q", got, want)
	}
	if _, err := parseKernel(strings.NewReader("0000000000000000 T outer\n")); err == nil {
		t.Error("hidden addresses are not reported")
	}
}
