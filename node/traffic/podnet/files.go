package podnet

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"net/netip"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"github.com/miekg/dns"

	"golang.org/x/sys/unix"

	"trivet/node/workload"
)

const (
	// maxResolvers is how many a resolv.conf may name; more are ignored, as the
	// C library does.
	maxResolvers = 3
	// maxFile bounds what is read of a file, which may belong to the pod.
	maxFile = 1 << 20
)

// place is where a file of a pod may be: below a root, which links in it do not
// lead out of.
type place struct{ root, path string }

// places lists where a pod's file of /etc is, the best first: with one of its
// processes, where ip-netns(8) has it for its network namespace, or the node's.
func places(pod *workload.Pod, name string) (out []place) {
	for _, c := range pod.Containers {
		if pid := c.PID(); pid > 0 {
			out = append(out, place{filepath.Join("/proc", strconv.Itoa(pid), "root"), "etc/" + name})
		}
	}
	if pod.Net.Path != "" {
		out = append(out, place{"/", filepath.Join("etc/netns", filepath.Base(pod.Net.Path), name)})
	}
	return append(out, place{"/", "etc/" + name})
}

// open opens a regular file. The pod may have put anything there.
func (p place) open() (*os.File, error) {
	fail := func(err error) (*os.File, error) {
		return nil, fmt.Errorf("open %s: %w", filepath.Join(p.root, p.path), err)
	}
	root, err := os.Open(p.root)
	if err != nil {
		return nil, err
	}
	defer root.Close()
	fd, err := unix.Openat2(int(root.Fd()), p.path, &unix.OpenHow{
		Flags: unix.O_RDONLY | unix.O_CLOEXEC | unix.O_NONBLOCK, Resolve: unix.RESOLVE_IN_ROOT | unix.RESOLVE_NO_MAGICLINKS,
	})
	if err != nil {
		return fail(err)
	}
	f := os.NewFile(uintptr(fd), filepath.Join(p.root, p.path))
	switch st, err := f.Stat(); {
	case err != nil:
		f.Close()
		return fail(err)
	case !st.Mode().IsRegular():
		f.Close()
		return fail(errors.New("not a regular file"))
	}
	return f, nil
}

// read gives the first file that is there to use, until that accepts one.
func read(places []place, use func(io.Reader) error) error {
	var problems []error
	for _, p := range places {
		f, err := p.open()
		if err == nil {
			err = use(io.LimitReader(f, maxFile))
			f.Close()
		}
		if err == nil {
			return nil
		}
		problems = append(problems, err)
	}
	return errors.Join(problems...)
}

// parseResolvers reads the nameserver lines of a resolv.conf.
func parseResolvers(r io.Reader) (out []netip.Addr) {
	conf, err := dns.ClientConfigFromReader(r)
	if err != nil {
		return nil
	}
	for _, server := range conf.Servers {
		if ip, err := netip.ParseAddr(server); err == nil && ip.Zone() == "" && len(out) < maxResolvers {
			out = append(out, ip.Unmap())
		}
	}
	return out
}

// parseHosts reads the addresses of a name, which has no dot at its end, from a
// hosts file.
func parseHosts(r io.Reader, name string) (out []netip.Addr) {
	lines := bufio.NewScanner(r)
	for lines.Scan() {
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
			if strings.EqualFold(n, name) {
				out = append(out, ip.Unmap())
				break
			}
		}
	}
	return out
}
