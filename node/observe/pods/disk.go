//go:build linux

package pods

import (
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/moby/sys/mountinfo"
	"golang.org/x/sys/unix"

	"trivet/node/workload"
)

const (
	// hangTime is how long a file system may take to tell its size, before it is left out until it does.
	hangTime = time.Second
	// maxDisks and maxDescriptors bound the work for one container.
	maxDisks, maxDescriptors = 64, 1024
)

// A disk is a file system to which a container writes. Sizes are in bytes.
type disk struct {
	path       string
	free, size uint64
	readOnly   bool
}

func (d *disk) isWorseThan(o *disk) bool {
	if d.readOnly != o.readOnly {
		return d.readOnly
	}
	return float64(d.free)/float64(d.size) < float64(o.free)/float64(o.size)
}

// A diskReader measures file systems. The zero value is ready to use.
type diskReader struct {
	// pending has the devices, as major and minor numbers, that have yet to answer.
	pending sync.Map
}

// findWorst returns the worst disk of the processes, or nil, and the IDs of the mounts that it
// has considered: the writable ones, and those in before, the previous result, which may have become
// read-only. Of the host's mounts, if the processes share them, only those in use count as writable.
func (r *diskReader) findWorst(pids []int, sharesMounts bool, before []int) (worst *disk, written []int) {
	proc := "/proc/" + strconv.Itoa(pids[0])
	f, err := os.Open(proc + "/mountinfo")
	if err != nil {
		return nil, before // the process has ended
	}
	defer f.Close()
	mounts, err := mountinfo.GetMountsFromReader(f, nil)
	if err != nil {
		return nil, before
	}
	var used map[*mountinfo.Info]bool
	if sharesMounts {
		used = findUsedMounts(pids, mounts)
	}
	for _, m := range mounts {
		isCandidate := mayBeWritten(m, used)
		if len(written) == maxDisks || (!isCandidate && !slices.Contains(before, m.ID)) {
			continue
		}
		written = append(written, m.ID)
		d := r.measure(proc+"/root", m)
		if d == nil {
			continue
		}
		d.readOnly = isReadOnly(m)
		if worst == nil || d.isWorseThan(worst) {
			worst = d
		}
	}
	return worst, written
}

func isMountedWritable(m *mountinfo.Info) bool { return strings.HasPrefix(m.Options, "rw") }

// mayBeWritten reports whether a container may write data to m. Unless used is nil, only the mounts in it count.
func mayBeWritten(m *mountinfo.Info, used map[*mountinfo.Info]bool) bool {
	return isMountedWritable(m) && (used == nil || used[m]) && holdsData(m)
}

// isReadOnly reports whether the mount or its file system is read-only.
func isReadOnly(m *mountinfo.Info) bool {
	// After an error, ext4 sets emergency_ro since Linux 6.15, and ro before.
	return !isMountedWritable(m) || strings.HasPrefix(m.VFSOptions, "ro") || strings.Contains(m.VFSOptions, ",emergency_ro")
}

func isBelow(path, dir string) bool { return dir == "/" || strings.HasPrefix(path+"/", dir+"/") }

// holdsData excludes the kernel's interfaces, and the mounts that measuring would trigger.
func holdsData(m *mountinfo.Info) bool {
	isKernel := isBelow(m.Mountpoint, "/proc") || isBelow(m.Mountpoint, "/sys") || isBelow(m.Mountpoint, "/dev")
	return m.FSType != "autofs" && (!isKernel || m.Mountpoint == "/dev/shm")
}

// findUsedMounts returns the mounts that hold a working directory or a file that is open for writing.
// It reads only links in /proc, which no file system can delay.
func findUsedMounts(pids []int, mounts []*mountinfo.Info) map[*mountinfo.Info]bool {
	used, left := map[*mountinfo.Info]bool{}, maxDescriptors
	for _, pid := range pids {
		proc := "/proc/" + strconv.Itoa(pid)
		links := []string{"../cwd"}
		if dir, err := os.Open(proc + "/fd"); err == nil {
			names, _ := dir.Readdirnames(left) // the process may end
			links = append(links, names...)
			dir.Close()
		}
		for _, link := range links {
			if path, ok := readWritablePath(filepath.Join(proc, "fd", link)); ok {
				used[findMount(path, mounts)] = true
			}
		}
		left -= len(links)
		if left <= 0 {
			break
		}
	}
	return used
}

// readWritablePath returns the target of a link in /proc, if that is a path and is open for writing.
func readWritablePath(link string) (path string, ok bool) {
	path, _ = os.Readlink(link) // empty if the file was closed
	if !filepath.IsAbs(path) {
		return "", false
	}
	// The mode of the link is that in which the file is open.
	info, err := os.Lstat(link)
	return path, err == nil && info.Mode()&unix.S_IWUSR != 0
}

// findMount returns the deepest mount that holds path, or nil.
func findMount(path string, mounts []*mountinfo.Info) *mountinfo.Info {
	var deepest *mountinfo.Info
	for _, m := range mounts {
		if isBelow(path, m.Mountpoint) && (deepest == nil || len(m.Mountpoint) >= len(deepest.Mountpoint)) {
			deepest = m
		}
	}
	return deepest
}

// measure returns nil for a mount that is a single file, has no size or does not answer.
func (r *diskReader) measure(root string, m *mountinfo.Info) *disk {
	device := [2]int{m.Major, m.Minor}
	if _, hangs := r.pending.LoadOrStore(device, true); hangs {
		return nil
	}
	result := make(chan *disk, 1)
	// Nothing can interrupt the call, so nothing waits for this goroutine. There is one for each device at most.
	go func() {
		var d *disk
		if s, err := statMount(root, m.Mountpoint); err == nil && s.Blocks > 0 {
			d = &disk{path: strings.ToValidUTF8(m.Mountpoint, "?"), free: s.Bavail * uint64(s.Frsize), size: s.Blocks * uint64(s.Frsize)}
			if s.Files > 0 && s.Ffree == 0 {
				d.free = 0
			}
		}
		r.pending.Delete(device)
		result <- d
	}()
	select {
	case d := <-result:
		return d
	case <-time.After(hangTime):
		return nil
	}
}

// statMount describes the file system at the directory path below root. The path of a mount has
// no links, so it follows none: the pod would have put it there since the mounts were listed.
func statMount(root, path string) (s unix.Statfs_t, err error) {
	top, err := workload.OpenInRoot(unix.AT_FDCWD, root, 0)
	if err != nil {
		return s, err
	}
	defer unix.Close(top)
	// The slash makes the call fail for a file.
	dir, err := workload.OpenInRoot(top, path+"/", unix.RESOLVE_IN_ROOT|unix.RESOLVE_NO_SYMLINKS)
	if err != nil {
		return s, err
	}
	defer unix.Close(dir)
	err = unix.Fstatfs(dir, &s)
	return s, err
}
