//go:build linux

package harness

import (
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"trivet/dev/launch"
	"trivet/test/kit/netnstest"
)

// Nginx is a running nginx that serves a directory and accepts PUT requests under
// /upload/.
type Nginx struct {
	*Process
	// Root is the document root. Its index.html contains the backend's name.
	Root string
	Port int
}

// nginxConf uses a single worker to leave the CPU to the processes under test.
const nginxConf = `daemon off;
user root;
worker_processes 1;
worker_rlimit_nofile 16384;
pid %[1]s/nginx.pid;
error_log stderr warn;
events { worker_connections 16384; }
http {
  access_log off;
  sendfile on;
  keepalive_requests 10000;
  client_max_body_size 0;
  client_body_temp_path %[1]s/body;
  proxy_temp_path %[1]s/proxy;
  fastcgi_temp_path %[1]s/fastcgi;
  uwsgi_temp_path %[1]s/uwsgi;
  scgi_temp_path %[1]s/scgi;
  server {
%[2]s
    root %[1]s/html;
    location /upload/ { dav_methods PUT; }
  }
}
`

// StartNginx starts nginx in ns, or in the test's namespace if ns is nil, and waits
// until it accepts connections. It keeps its files in dir and serves name as
// index.html.
func StartNginx(t testing.TB, ns *netnstest.Namespace, dir, name string, listen ...netip.AddrPort) *Nginx {
	t.Helper()
	n := &Nginx{Root: filepath.Join(dir, "html"), Port: int(listen[0].Port())}
	if err := os.MkdirAll(filepath.Join(n.Root, "upload"), 0o755); err != nil {
		t.Fatal(err)
	}
	n.WriteFile(t, "index.html", []byte(name+"\n"))
	var lines strings.Builder
	for _, l := range listen {
		only := ""
		if l.Addr().Is6() {
			only = " ipv6only=on"
		}
		fmt.Fprintf(&lines, "    listen %s%s;\n", l, only)
	}
	conf := filepath.Join(dir, "nginx.conf")
	if err := os.WriteFile(conf, fmt.Appendf(nil, nginxConf, dir, lines.String()), 0o600); err != nil {
		t.Fatal(err)
	}
	n.Process = Launch(t, Command{
		Name: "nginx-" + name, Path: NGINX.Path(t), Args: []string{"-c", conf, "-p", dir, "-e", "stderr"}, Net: ns,
	})
	ctx := Deadline(t, 10*time.Second)
	addr := netip.AddrPortFrom(loopback(listen[0].Addr()), listen[0].Port())
	err := n.WaitUntil(ctx, func() error {
		conn, err := launch.Dial(ctx, n.NetNS, addr.String())
		if err != nil {
			return err
		}
		return conn.Close()
	})
	if err != nil {
		t.Fatal(err)
	}
	return n
}

// loopback maps an unspecified address to the loopback address of the same family.
func loopback(a netip.Addr) netip.Addr {
	switch {
	case !a.IsUnspecified():
		return a
	case a.Is6():
		return netip.IPv6Loopback()
	}
	return netip.AddrFrom4([4]byte{127, 0, 0, 1})
}

// WriteFile creates a file in the document root.
func (n *Nginx) WriteFile(t testing.TB, name string, content []byte) {
	t.Helper()
	if err := os.WriteFile(filepath.Join(n.Root, name), content, 0o644); err != nil {
		t.Fatal(err)
	}
}

// FreePort returns a TCP port that is currently unused on 127.0.0.1.
func FreePort(t testing.TB) int {
	t.Helper()
	addrs, err := launch.FreeAddrs(1)
	if err != nil {
		t.Fatal(err)
	}
	return int(netip.MustParseAddrPort(addrs[0]).Port())
}

// StartLocal starts an nginx named [Local] that plays the developer's process.
func StartLocal(t testing.TB) *Nginx {
	t.Helper()
	addr := netip.AddrPortFrom(netip.AddrFrom4([4]byte{127, 0, 0, 1}), uint16(FreePort(t)))
	return StartNginx(t, nil, t.TempDir(), Local, addr)
}
