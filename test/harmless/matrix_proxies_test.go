//go:build e2e

package harmless

import (
	"context"
	"errors"
	"net"
	"os"
	"path/filepath"
	"strings"
	"text/template"

	"trivet/dev/launch"
)

// proxyConfs keep their connections to the pod. With a spare server they instead connect for each request,
// as a kept connection to a frozen pod would lose requests in the control too. Neither repeats what it has sent.
var proxyConfs = template.Must(template.New("").Parse(`
{{define "nginx"}}
daemon off;
master_process off;
pid {{.Dir}}/nginx.pid;
error_log stderr;
events {}
http {
  access_log off;
  client_body_temp_path {{.Dir}}; proxy_temp_path {{.Dir}}; fastcgi_temp_path {{.Dir}}; uwsgi_temp_path {{.Dir}}; scgi_temp_path {{.Dir}};
  keepalive_requests 1000000;
  upstream app {
    server {{.Pod}} max_fails=0;
    {{if .Spare}}server unix:{{.Spare}} max_fails=0;{{else}}keepalive 16; keepalive_requests 1000000;{{end}}
  }
  {{if .Spare}}proxy_connect_timeout 1s; grpc_connect_timeout 1s;{{end}}
  server {
    listen unix:{{.Socket}} {{if .IsHTTP2}}http2{{end}};
    location / { proxy_pass http://app; proxy_http_version 1.1; proxy_set_header Connection ""; }
    location /matrix. { grpc_pass app; }
  }
}
{{end}}
{{define "haproxy"}}
global
  nbthread 1
  maxconn 200
listen app
  mode http
  timeout client 1h
  timeout server 1h
  bind unix@{{.Socket}} {{if .IsHTTP2}}proto h2{{end}}
  default-server {{if .IsHTTP2}}proto h2{{end}}
  server pod {{.Pod}}
{{if .Spare}}
  server spare unix@{{.Spare}}
  balance roundrobin
  timeout connect 1s
  option redispatch 1
  option http-server-close
  http-reuse never
{{else}}
  timeout connect 1m
  http-reuse always
{{end}}
{{end}}`))

// openProxy starts a proxy for one session, and calls it with Go's client in the same protocol.
func (m *matrix) openProxy(ctx context.Context, kind clientKind, address string, failsOver bool) (session, error) {
	dir, err := os.MkdirTemp(m.dir, "")
	if err != nil {
		return session{}, err
	}
	socket, confFile := filepath.Join(dir, "socket"), filepath.Join(dir, "conf")
	values := map[string]any{"Dir": dir, "Socket": socket, "Pod": address, "IsHTTP2": kind.protocol() != protoHTTP1}
	if failsOver {
		values["Spare"] = m.spare
	}
	var conf strings.Builder
	if err := proxyConfs.ExecuteTemplate(&conf, kind.program, values); err != nil {
		return session{}, err
	}
	if err := os.WriteFile(confFile, []byte(conf.String()), 0o600); err != nil {
		return session{}, err
	}

	args := map[string][]string{"nginx": {"-c", confFile, "-p", dir, "-e", "stderr"}, "haproxy": {"-db", "-f", confFile}}
	proxy := &launch.Process{
		Name: kind.program, Path: m.proxyPaths[kind.program], Args: args[kind.program],
		NetNS: m.cluster.DownstreamNS.NS, LogFile: filepath.Join(m.cluster.Dir, "client-"+kind.program+".log"),
	}
	if err := proxy.Start(); err != nil {
		return session{}, err
	}
	dial := func(ctx context.Context) (net.Conn, error) { return new(net.Dialer).DialContext(ctx, "unix", socket) }
	err = proxy.WaitUntil(ctx, func() error {
		conn, err := dial(ctx)
		if err != nil {
			return err
		}
		return conn.Close()
	})
	if err != nil {
		return session{}, errors.Join(err, proxy.Kill())
	}
	s, err := openGo(kind.library, dial)
	closeClient := s.close
	s.close = func() {
		closeClient()
		_ = proxy.Kill() // it fails only for a process that was never started
	}
	return s, err
}
