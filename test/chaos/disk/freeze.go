//go:build linux

package disk

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
)

// CanFreeze reports whether this machine has what root needs for [MountFreezable] and [Freeze].
func CanFreeze() bool {
	for _, program := range []string{"mkfs.ext4", "mount", "fsfreeze"} {
		if _, err := exec.LookPath(program); err != nil {
			return false
		}
	}
	_, err := os.Stat("/dev/loop-control")
	return err == nil
}

// MountFreezable is like [Mount] but provides ext4, because a tmpfs cannot be frozen.
func MountFreezable(dir string, size int) error {
	// The tmpfs underneath keeps the image in memory, and lets Reap find both mounts.
	if err := Mount(dir, size); err != nil {
		return err
	}
	image := filepath.Join(dir, "image")
	for _, args := range [][]string{
		{"mkfs.ext4", "-q", "-m", "0", "-T", "default", image, fmt.Sprint(size>>10, "k")},
		{"mount", "-o", "loop,nosuid,nodev", image, dir},
	} {
		if out, err := exec.Command(args[0], args[1:]...).CombinedOutput(); err != nil {
			return errors.Join(fmt.Errorf("%s: %w: %s", args[0], err, out), Unmount(dir))
		}
	}
	return os.Chmod(dir, 0o700)
}

// freezeScript keeps the mount point $0 frozen until its input ends.
const freezeScript = `trap '' HUP INT TERM PIPE
mountpoint "$0" >&2 && fsfreeze --freeze "$0" || exit
echo; read -r _
fsfreeze --unfreeze "$0"`

// Freeze makes all writes to a file system from [MountFreezable] wait until thaw is called. No signal ends
// such a wait, so a child process thaws the file system even if this one is killed.
func Freeze(dir string) (thaw func() error, err error) {
	var stderr strings.Builder
	cmd := exec.Command("sh", "-c", freezeScript, dir)
	cmd.Stderr, cmd.SysProcAttr = &stderr, &syscall.SysProcAttr{Setsid: true}
	in, inErr := cmd.StdinPipe()
	out, outErr := cmd.StdoutPipe()
	if err := errors.Join(inErr, outErr); err != nil {
		return nil, err
	}
	if err := cmd.Start(); err != nil {
		return nil, err
	}
	thaw = func() error {
		if err := errors.Join(in.Close(), cmd.Wait()); err != nil {
			return fmt.Errorf("freeze and thaw %s: %w: %s", dir, err, &stderr)
		}
		return nil
	}
	if _, err := out.Read(make([]byte, 1)); err != nil {
		return nil, errors.Join(thaw(), err)
	}
	return thaw, nil
}
