//go:build e2e

package harmless

import (
	"bytes"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
)

// nginxConf puts nginx before Node, which computes the checksums. It does not retry.
const nginxConf = `daemon off;
user root;
pid %[1]s/nginx.pid;
error_log stderr;
events { worker_connections 4096; }
http {
  access_log off;
  client_body_temp_path %[1]s; proxy_temp_path %[1]s; fastcgi_temp_path %[1]s; uwsgi_temp_path %[1]s; scgi_temp_path %[1]s;
  client_body_buffer_size 1m;
  keepalive_timeout %[2]s;
  server {
    listen %[3]s;
    location / { proxy_pass http://unix:%[1]s/app; proxy_next_upstream off; proxy_set_header X-Conn $connection; }
  }
}
`

// An output collects what processes print.
type output struct {
	mu  sync.Mutex
	buf bytes.Buffer // guarded by mu
}

func (o *output) Write(p []byte) (int, error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.buf.Write(p)
}

func (o *output) String() string {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.buf.String()
}

// A server is one process in the pod. It has a port for each round of a batch, so that rounds
// cannot affect each other, and a control port for each lane.
type server struct {
	name      string
	firstPort int
	// localPort is where the developer receives its requests.
	localPort int
	// received has the path of each request that the application has processed.
	received output
}

func (s *server) port(round int) int { return s.firstPort + lanes + round%batchSize }

func (s *server) controlPort(round int) int { return s.firstPort + round%lanes }

func startServer(t *testing.T, c *harness.Cluster, name string, firstPort int) *server {
	s, idle := &server{name: name, firstPort: firstPort}, fmt.Sprint(idleTimeout.Seconds())
	var ports []string
	for port := firstPort; port <= s.port(batchSize-1); port++ {
		ports = append(ports, fmt.Sprint(port))
	}
	run := func(program string, args ...string) {
		needs.Programs(t, program)
		harness.Launch(t, harness.Command{
			Name: name + "-" + filepath.Base(program), Path: "/usr/bin/env", Args: append([]string{program}, args...),
			Env: []string{"PYTHONDONTWRITEBYTECODE=1"}, Net: c.Pod, Stdout: &s.received, Quiet: true,
		})
	}
	switch name {
	case "node":
		run("node", append([]string{"testdata/app.js", idle}, ports...)...)
	case "nginx":
		dir := t.TempDir()
		run("node", "testdata/app.js", idle, filepath.Join(dir, "app"))
		conf := writeFile(t, "nginx.conf", fmt.Sprintf(nginxConf, dir, idle, strings.Join(ports, "; listen ")))
		run(harness.NGINX.Path(t), "-c", conf, "-p", dir, "-e", "stderr")
	case "uvicorn":
		run("/usr/bin/python3", append([]string{"testdata/app.py", idle}, ports...)...)
	case "gunicorn":
		args := []string{"--chdir=testdata", "--worker-class=gthread", "--threads=8", "--keep-alive=" + idle, "app:wsgi"}
		for _, port := range ports {
			args = append(args, "--bind=:"+port)
		}
		run("gunicorn", args...)
	}
	return s
}

// traefikAddr returns the entry point for a caller. Each has its own pool of connections, so
// that the server sees the caller's gaps. The Host header names the server's port.
func traefikAddr(caller int) netip.AddrPort {
	return netip.AddrPortFrom(netip.MustParseAddr("127.0.0.1"), uint16(8000+caller))
}

// startTraefik runs Traefik beside the callers. It never retries a request that has a body.
func startTraefik(t *testing.T, c *harness.Cluster, servers []*server) {
	needs.Programs(t, "traefik")
	var conf strings.Builder
	args := []string{"traefik", "--global.checkNewVersion=false", "--global.sendAnonymousUsage=false"}
	for caller := range callers {
		args = append(args, fmt.Sprintf("--entryPoints.c%d.address=%v", caller, traefikAddr(caller)))
		fmt.Fprintf(&conf, "[http.serversTransports.c%d]\nmaxIdleConnsPerHost = 200\n", caller)
		for _, s := range servers {
			for port := s.firstPort; port <= s.port(batchSize-1); port++ {
				fmt.Fprintf(&conf, `[http.routers.c%[1]d-%[2]d]
entryPoints = ["c%[1]d"]
rule = 'Host("p%[2]d")'
service = "c%[1]d-%[2]d"
[http.services.c%[1]d-%[2]d.loadBalancer]
serversTransport = "c%[1]d"
servers = [{url = "http://%[3]v:%[2]d"}]
`, caller, port, c.V4.Addr().Addr())
			}
		}
	}
	args = append(args, "--providers.file.watch=false", "--providers.file.filename="+writeFile(t, "routes.toml", conf.String()))
	harness.Launch(t, harness.Command{Name: "traefik", Path: "/usr/bin/env", Args: args, Net: c.DownstreamNS})
}

func writeFile(t *testing.T, name, text string) (path string) {
	path = filepath.Join(t.TempDir(), name)
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}
