//go:build linux

package bench

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/http/httputil"
	"net/url"
	"os"
	"path/filepath"
	"sync"

	"trivet/internal/timing/retry"
)

// subjectPrograms lists the programs that each baseline needs.
var subjectPrograms = map[string][]string{
	subjectSSH: {"sshd", "ssh", "ssh-keygen"}, subjectChisel: {"chisel"}, subjectFrp: {"frps", "frpc"},
	subjectNginx: {"nginx"}, subjectHAProxy: {"haproxy"},
}

const sshdConfig = `ListenAddress %s
HostKey %[2]s
AuthorizedKeysFile %[2]s.pub
PidFile none
PermitRootLogin yes
PasswordAuthentication no
StrictModes no
UsePAM no
`

// startSSH makes sshd the node, and has a client forward one of its ports with -R.
// It uses AES-GCM, as trivet does, which is faster than ssh's default cipher.
func (t *testbed) startSSH(ctx context.Context) error {
	key, sshd := filepath.Join(t.dir, "key"), t.addrs[1]
	t.entry = t.addrs[2]
	_, err := t.entryHost.run(ctx, "ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key)
	if err == nil && os.Geteuid() == 0 {
		err = os.MkdirAll("/run/sshd", 0o755) // for privilege separation
	}
	if err != nil {
		return err
	}
	if err := t.startConfigured(ctx, roleNode, sshd, fmt.Sprintf(sshdConfig, sshd, key), "sshd", "-D", "-e", "-f"); err != nil {
		return err
	}
	err = t.startDaemon(ctx, roleClient, t.entry, "ssh", "-F", "none", "-N", "-i", key, "-c", "aes128-gcm@openssh.com",
		"-o", "BatchMode=yes", "-o", "ExitOnForwardFailure=yes",
		"-o", "StrictHostKeyChecking=no", "-o", "UserKnownHostsFile=/dev/null", "-R", t.entry+":"+t.local, "ssh://"+sshd)
	return errors.Join(err, retry.Sleep(ctx, settleTime))
}

// startChisel makes chisel's server the node. Its defaults encrypt with SSH over a WebSocket.
func (t *testbed) startChisel(ctx context.Context) error {
	server := t.addrs[1]
	t.entry = t.addrs[2]
	err := t.startDaemon(ctx, roleNode, server, "chisel", "server", "--reverse", "--host", "127.0.0.1", "--port", formatPort(server))
	if err != nil {
		return err
	}
	return t.startDaemon(ctx, roleClient, t.entry, "chisel", "client", server, "R:"+t.entry+":"+t.local)
}

// startFrp makes frps the node. Its defaults multiplex connections over TLS.
func (t *testbed) startFrp(ctx context.Context) error {
	server := t.addrs[1]
	t.entry = t.addrs[2]
	err := t.startDaemon(ctx, roleNode, server, "frps",
		"--bind_addr", "127.0.0.1", "--proxy_bind_addr", "127.0.0.1", "--bind_port", formatPort(server))
	if err != nil {
		return err
	}
	return t.startDaemon(ctx, roleClient, t.entry, "frpc", "tcp", "--proxy_name", benchName,
		"--server_port", formatPort(server), "--remote_port", formatPort(t.entry), "--local_port", formatPort(t.local))
}

const haproxyConfig = `listen bench
  mode tcp
  timeout connect 1m
  timeout client 1m
  timeout server 1m
  bind %s
  server local %s
`

// startHAProxy puts a TCP proxy in the node's place.
func (t *testbed) startHAProxy(ctx context.Context) error {
	t.entry = t.addrs[1]
	return t.startConfigured(ctx, roleNode, t.entry, fmt.Sprintf(haproxyConfig, t.entry, t.local), "haproxy", "-db", "-f")
}

const nginxProxyConfig = `daemon off;
user root;
pid proxy.pid;
events {}
http {
  access_log off;
  keepalive_requests 100000000;
  upstream sample { server %s; keepalive 64; keepalive_requests 100000000; }
  server {
    listen %s;
    location / { proxy_pass http://sample; proxy_http_version 1.1; proxy_set_header Connection ""; }
  }
}
`

// startProxiedSample starts the workload of "trivet dev" behind a proxy in the node's place.
func (t *testbed) startProxiedSample(ctx context.Context) error {
	sample := t.addrs[1]
	t.entry = t.addrs[2]
	app := t.addProcess(t.entryHost, "sample", t.exe, "sample", "--listen", sample)
	if err := t.entryHost.startServer(ctx, app, sample); err != nil {
		return err
	}
	if t.subject == subjectNginx {
		config := fmt.Sprintf(nginxProxyConfig, sample, t.entry)
		return t.startConfigured(ctx, roleNode, t.entry, config, "nginx", "-p", t.dir, "-e", "stderr", "-c")
	}
	self, err := os.Executable()
	if err != nil {
		return err
	}
	return t.startDaemon(ctx, roleNode, t.entry, self, ReverseProxyCommand, t.entry, sample)
}

// ReverseProxyCommand is the subcommand with which the running program must call
// [ReverseProxy], so that the proxy's CPU time can be measured.
const ReverseProxyCommand = "reverse-proxy"

// ReverseProxy runs the standard library's proxy for HTTP/2 without TLS until ctx is done.
func ReverseProxy(ctx context.Context, listen, to string) error {
	h2c := new(http.Protocols)
	h2c.SetUnencryptedHTTP2(true)
	proxy := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: to})
	proxy.Transport = &http.Transport{Protocols: h2c}
	proxy.BufferPool = &bufferPool{sync.Pool{New: func() any { return new(copyBuffer) }}}
	server := &http.Server{Addr: listen, Handler: proxy, Protocols: h2c}
	defer context.AfterFunc(ctx, func() { server.Close() })()
	if err := server.ListenAndServe(); !errors.Is(err, http.ErrServerClosed) {
		return err
	}
	return nil
}

// copyBuffer has the size that httputil.ReverseProxy would allocate for each response.
type copyBuffer [32 << 10]byte

type bufferPool struct{ pool sync.Pool }

func (p *bufferPool) Get() []byte  { return p.pool.Get().(*copyBuffer)[:] }
func (p *bufferPool) Put(b []byte) { p.pool.Put((*copyBuffer)(b)) }
