package bench

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"trivet/bench/hop"
)

// proxies are the designs that addProxy implements.
var proxies = []string{overHAProxy, overNginx, overSocat}

// addProxy builds the splice design with a third-party proxy as its relay, so that
// only the relay differs.
func (b *designBuilder) addProxy(d *design, addrs addresses) error {
	exe, err := lookPath(d.name)
	if err != nil {
		return err
	}
	dir := filepath.Join(b.dir, d.name)
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return err
	}
	config := filepath.Join(dir, "config")
	var text string
	var args []string
	switch d.name {
	case overHAProxy:
		text, args = haproxyConfig(addrs.relay, addrs.client), []string{"-db", "-f", config}
	case overNginx:
		text = nginxConfig(nginxStreamModule(exe), filepath.Join(dir, "pid"), addrs.relay, addrs.client)
		args = []string{"-p", dir, "-e", "stderr", "-c", config}
	case overSocat:
		args = socatArgs(addrs.relay, addrs.client)
	}
	if err := os.WriteFile(config, []byte(text), 0o600); err != nil {
		return err
	}
	d.procs = append(d.procs, b.newProcess(d.name+" relay", exe, args...))
	return b.addHops(d, namedHop{"client", hop.Hop{Kind: hop.Forward, Listen: addrs.client, To: b.app}},
		namedHop{"node", hop.Hop{Kind: hop.Forward, Listen: addrs.entry, To: addrs.relay}})
}

// haproxyConfig enables automatic splicing. haproxy uses all CPUs by default.
func haproxyConfig(listen, to string) string {
	return strings.Join([]string{
		"global", "  maxconn 4000",
		"defaults", "  mode tcp", "  option splice-auto", "  timeout connect 10s", "  timeout client 1h", "  timeout server 1h",
		"listen tunnel", "  bind " + listen, "  server next " + to, "",
	}, "\n")
}

// nginxStreamModule returns Debian's path of the stream module for an nginx binary.
func nginxStreamModule(exe string) string {
	return filepath.Join(filepath.Dir(exe), "../lib/nginx/modules/ngx_stream_module.so")
}

func nginxConfig(module, pid, listen, to string) string {
	return fmt.Sprintf(`load_module %s;
daemon off;
pid %s;
user root;
worker_processes auto;
events { worker_connections 8192; }
stream {
  server {
    listen %s backlog=1024;
    proxy_pass %s;
    proxy_timeout 1h;
    proxy_half_close on;
  }
}
`, module, pid, listen, to)
}

// socatArgs makes socat fork per connection, use buffers comparable to the other
// relays', and support half-close.
func socatArgs(listen, to string) []string {
	at := strings.LastIndexByte(listen, ':')
	return []string{
		"-b", "65536", "-t", "3600",
		"TCP4-LISTEN:" + listen[at+1:] + ",bind=" + listen[:at] + ",reuseaddr,fork,backlog=1024,nodelay", "TCP4:" + to + ",nodelay",
	}
}
