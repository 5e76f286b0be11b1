//go:build linux

package podnet

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/netip"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"

	"golang.org/x/sys/unix"

	"trivet/internal/runtime/panics"
	"trivet/internal/sys/fsutil"
	"trivet/node/workload"
)

const (
	// maxResolvers matches MAXNS in the C library.
	maxResolvers = 3
	// maxFile limits the bytes read from a file that the pod controls.
	maxFile = 1 << 20
	// maxResolvConf, in bytes, and maxHostAddresses bound the memory that a lookup retains.
	maxResolvConf, maxHostAddresses = 16 << 10, 256
)

// A location is a path below a root that symbolic links cannot escape.
type location struct {
	root, path string
	// pid is the process through which root is reached, and container its runtime ID. They may be zero.
	pid       int
	container string
}

// etcLocations returns the candidates for a pod's /etc/name in order of preference:
// its containers, its sandbox, the ip-netns(8) directory, the host.
func etcLocations(pod *workload.Pod, name string) (out []location) {
	for _, c := range pod.Containers {
		if pid := c.PID(); pid > 0 {
			out = append(out, location{filepath.Join("/proc", strconv.Itoa(pid), "root"), "etc/" + name, pid, c.ID()})
		}
	}
	if sandbox := pod.Sandbox; sandbox.PID > 0 {
		// The kubelet gives its hosts file only to containers.
		if host, err := sandbox.HostRoot(); err == nil && name == "hosts" {
			out = append(out, location{host, filepath.Join(sandbox.Dir, "etc-hosts"), sandbox.PID, sandbox.ID})
		}
		out = append(out, location{sandbox.Proc() + "/root", "etc/" + name, sandbox.PID, sandbox.ID})
	}
	if pod.Net.Path != "" {
		out = append(out, location{root: "/", path: filepath.Join("etc/netns", filepath.Base(pod.Net.Path), name)})
	}
	return append(out, location{root: "/", path: "etc/" + name})
}

// open opens the file if it is regular. The pod could have put a FIFO, a device or a link
// to /proc/kmsg there, and merely opening a device such as a watchdog has effects.
func (p location) open() (*os.File, error) {
	fail := func(err error) (*os.File, error) {
		return nil, fmt.Errorf("open %s: %w", filepath.Join(p.root, p.path), err)
	}
	root, err := workload.OpenInRoot(unix.AT_FDCWD, p.root, 0)
	if err != nil {
		return fail(err)
	}
	defer unix.Close(root)
	if !workload.IsInContainer(p.pid, p.container) {
		return fail(os.ErrNotExist)
	}
	fd, err := workload.OpenInRoot(root, p.path, unix.RESOLVE_IN_ROOT|unix.RESOLVE_NO_MAGICLINKS)
	if err != nil {
		return fail(err)
	}
	defer unix.Close(fd)
	var stat unix.Stat_t
	var mount unix.Statfs_t
	if err := errors.Join(unix.Fstat(fd, &stat), unix.Fstatfs(fd, &mount)); err != nil {
		return fail(err)
	}
	if stat.Mode&unix.S_IFMT != unix.S_IFREG || fsutil.IsKernelFileSystem(&mount) {
		return fail(errors.New("not a regular file"))
	}
	return workload.Reopen(fd)
}

// A fileRead is a read of a location. Its other fields are set before done is closed.
type fileRead struct {
	done chan struct{}
	data []byte
	err  error
}

// reads maps a location to its *fileRead in progress. A system call on a hung file system cannot be
// interrupted, so lookups share a read, which takes one thread however many of them give up.
var reads sync.Map

// read returns up to maxFile bytes of the file, which the caller must not modify.
func (p location) read(ctx context.Context) ([]byte, error) {
	entry, started := reads.LoadOrStore(p, &fileRead{done: make(chan struct{})})
	r := entry.(*fileRead)
	if !started {
		go func() {
			r.data, r.err = p.readBlocking()
			reads.Delete(p)
			close(r.done)
		}()
	}
	select {
	case <-r.done:
		return r.data, r.err
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

func (p location) readBlocking() (_ []byte, err error) {
	defer panics.RecoverTo(&err)
	f, err := p.open()
	if err != nil {
		return nil, err
	}
	defer f.Close()
	return io.ReadAll(io.LimitReader(f, maxFile))
}

// readFirst calls use with each readable location until it returns true. It fails only if ctx is done.
func readFirst(ctx context.Context, locations []location, use func(io.Reader) bool) error {
	for _, p := range locations {
		data, err := p.read(ctx)
		if ctx.Err() != nil {
			// The file may exist, so the next location is no substitute.
			return fmt.Errorf("read the pod's %s: %w", filepath.Base(p.path), ctx.Err())
		}
		if err == nil && use(bytes.NewReader(data)) {
			break
		}
	}
	return nil
}

// parseHosts returns the addresses of the matching names in a hosts file.
func parseHosts(r io.Reader, match func(host string) bool) (out []netip.Addr) {
	lines := bufio.NewScanner(r)
	for len(out) < maxHostAddresses && lines.Scan() {
		line, _, _ := strings.Cut(lines.Text(), "#")
		f := strings.Fields(line)
		if len(f) < 2 {
			continue
		}
		ip, err := netip.ParseAddr(f[0])
		if err != nil || ip.Zone() != "" {
			continue
		}
		for _, n := range f[1:] {
			if match(n) {
				out = append(out, ip.Unmap())
				break
			}
		}
	}
	return out // a line that is too long ends the file
}
