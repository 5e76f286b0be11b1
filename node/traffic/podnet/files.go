//go:build linux

package podnet

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net/netip"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"

	"trivet/internal/fairshare"
	"trivet/internal/sys/fsutil"
	"trivet/node/traffic/podfs"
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
func (p location) open(ctx context.Context, paths *podfs.Resolver, namespace string) (*podfs.File, error) {
	fail := func(err error) (*podfs.File, error) {
		return nil, fmt.Errorf("open %s: %w", filepath.Join(p.root, p.path), err)
	}
	root, err := os.Open(p.root)
	if err != nil {
		return nil, err
	}
	defer root.Close()
	if !workload.IsInContainer(p.pid, p.container) {
		return fail(os.ErrNotExist)
	}
	fd, err := paths.For(ctx, namespace)(int(root.Fd()), p.path, unix.RESOLVE_IN_ROOT|unix.RESOLVE_NO_MAGICLINKS)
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
	return paths.Reopen(ctx, namespace, fd)
}

// readFirst calls parse on each readable location until it succeeds. The account of ctx pays.
func (n Network) readFirst(ctx context.Context, locations []location, parse func(io.Reader) error) error {
	done, err := fairshare.FromContext(ctx).StartWork(ctx)
	if err != nil {
		return err
	}
	defer done()
	var errs []error
	for _, p := range locations {
		f, err := p.open(ctx, n.paths, n.namespace)
		if err == nil {
			err = parse(io.NewSectionReader(f, 0, maxFile))
			f.Close()
		}
		// The file may exist, so the next location is no substitute.
		if err == nil || errors.Is(err, podfs.ErrUnavailable) {
			return err
		}
		errs = append(errs, err)
	}
	return errors.Join(errs...)
}

// parseHosts returns the addresses of the matching names in a hosts file.
func parseHosts(r io.Reader, match func(host string) bool) (out []netip.Addr, err error) {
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
	if errors.Is(lines.Err(), podfs.ErrUnavailable) {
		return nil, lines.Err()
	}
	return out, nil // other errors are the file's fault
}
