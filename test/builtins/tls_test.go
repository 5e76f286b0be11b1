//go:build e2e

package builtins

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"io"
	"net"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/cilium/ebpf"

	"trivet/internal/module/modbundle"
	"trivet/test/kit/needs"
	"trivet/test/kit/pgtest"
	"trivet/test/kit/wait"
)

// A client reads the names of phases from its input, and prints a line after each. In a phase,
// it requests route(phase, i) on each connection i, which leads from 127.0.1.i to 127.0.2.i.
// It connects anew unless the phase is "old". A server answers with the file "body".
const connections, requestsPerPhase = 8, 10

func route(phase string, connection int) string {
	return fmt.Sprintf("/%s/%c", phase, 'a'+connection-1)
}

const nginxConfig = `daemon off; master_process off; pid nginx.pid; error_log stderr crit; events {}
http {
	access_log off; keepalive_timeout 1h;
	client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
	server { listen %d ssl; ssl_certificate server.pem; ssl_certificate_key server.pem; ssl_protocols %s; root .; try_files /body =404; }
}`

// newCertificate returns a certificate and its key in PEM.
func newCertificate(t *testing.T) []byte {
	server := httptest.NewTLSServer(nil)
	defer server.Close()
	key, err := x509.MarshalPKCS8PrivateKey(server.TLS.Certificates[0].PrivateKey)
	must(t, err)
	return append(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw}),
		pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key})...)
}

// newTLSSandbox returns a sandbox with the files of the peers.
func newTLSSandbox(t *testing.T) *sandbox {
	s := newSandbox(t)
	must(t, os.WriteFile(s.dir+"/server.pem", newCertificate(t), 0o600))
	must(t, os.WriteFile(s.dir+"/body", bytes.Repeat([]byte("x"), 40_000), 0o644)) // three records
	self, err := os.Executable()
	must(t, err)
	if os.Getenv("TRIVET_VM") != "" {
		must(t, os.WriteFile(s.dir+"/"+goPeer, []byte(readFile(t, self)), 0o755))
	} else {
		must(t, exec.Command("strip", "-o", s.dir+"/"+goPeer, self).Run())
	}
	return s
}

// A peer is a server or client in a mount namespace of its own.
type peer struct {
	t   *testing.T
	cmd *exec.Cmd
	in  io.Writer
	out io.Reader
}

// startPeer starts a program such as "node client". It must survive the test.
func (s *sandbox) startPeer(name string, port int) *peer {
	t := s.t
	t.Helper()
	program, role, _ := strings.Cut(name, " ")
	scripts, err := filepath.Abs("testdata")
	must(t, err)
	args := map[string][]string{
		"go":     {s.dir + "/" + goPeer, role, fmt.Sprint(port)},
		"fake":   {s.dir + "/fake"},
		"node":   {"node", scripts + "/peer.js", role, fmt.Sprint(port)},
		"python": {"/usr/bin/python3", scripts + "/peer.py", role, fmt.Sprint(port)},
		"nginx":  {"nginx", "-e", "stderr", "-p", s.dir, "-c", fmt.Sprint("nginx", port)},
	}[program]
	if program == "nginx" {
		must(t, os.WriteFile(fmt.Sprint(s.dir, "/nginx", port), fmt.Appendf(nil, nginxConfig, port, role), 0o600))
	}
	p := &peer{t: t, cmd: exec.Command(args[0], args[1:]...)}
	p.cmd.Dir, p.cmd.Stderr = s.dir, os.Stderr
	p.cmd.SysProcAttr = &syscall.SysProcAttr{UseCgroupFD: true, CgroupFD: int(s.cgroup.Fd()), Unshareflags: syscall.CLONE_NEWNS}
	p.in, err = p.cmd.StdinPipe()
	must(t, err)
	p.out, err = p.cmd.StdoutPipe()
	must(t, err)
	must(t, s.net.NS.Do(p.cmd.Start))
	t.Cleanup(func() {
		_ = p.cmd.Process.Kill() // Wait reports an earlier end
		if err := p.cmd.Wait(); fmt.Sprint(err) != "signal: killed" {
			t.Errorf("%s has ended by itself: %v", name, err)
		}
	})
	return p
}

func (s *sandbox) startServer(name string, port int) *peer {
	s.t.Helper()
	p := s.startPeer(name, port)
	wait.For(s.t, wait.Timeout, name+" listens", func() error {
		return s.net.NS.Do(func() error {
			conn, err := net.Dial("tcp", fmt.Sprint("127.0.0.1:", port))
			if err == nil {
				conn.Close()
			}
			return err
		})
	})
	return p
}

func (p *peer) run(phase string) {
	p.t.Helper()
	_, err := fmt.Fprintln(p.in, phase)
	must(p.t, err)
	_, err = p.out.Read(make([]byte, 1))
	must(p.t, err)
}

const tlsColumns = "side protocol tls route status outcome peer_address"

// phaseRows returns the rows of a phase on one side.
func phaseRows(side, protocol, phase string) (rows []string) {
	network := map[string]int{"client": 2, "server": 1}[side]
	for i := 1; i <= connections; i++ {
		row := fmt.Sprintf("%s %s true %s 200 ok 127.0.%d.%d", side, protocol, route(phase, i), network, i)
		rows = append(rows, slices.Repeat([]string{row}, requestsPerPhase)...)
	}
	return rows
}

// awaitRows waits for n rows. A server may still be in its last write when the client has finished.
func awaitRows(t *testing.T, rows func() []row, n int) {
	ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
	defer cancel()
	_ = wait.Poll(ctx, func() error { // the caller shows which are missing
		if len(rows()) < n {
			return io.EOF
		}
		return nil
	})
}

// evictSessions empties the map sessions of the module that this process has loaded.
func evictSessions(t *testing.T) {
	files, err := filepath.Glob("/proc/self/fdinfo/*")
	must(t, err)
	for _, file := range files {
		text, _ := os.ReadFile(file) // the descriptor may have been closed
		_, field, isMap := strings.Cut(string(text), "map_id:")
		if !isMap {
			continue
		}
		var id ebpf.MapID
		_, err := fmt.Sscan(field, &id)
		must(t, err)
		m, err := ebpf.NewMapFromID(id)
		must(t, err)
		info, err := m.Info()
		must(t, err)
		for key := make([]byte, m.KeySize()); info.Name == "sessions" && m.NextKey(nil, key) == nil; {
			must(t, m.Delete(key))
		}
		must(t, m.Close())
	}
}

func TestTLS(t *testing.T) {
	pairs := [][2]string{{"go client", "go server"}, {"go http2-client", "go server"}}
	if os.Getenv("TRIVET_VM") == "" {
		needs.Programs(t, "nginx", "node", "/usr/bin/python3")
		pairs = append(pairs, [][2]string{
			{"node client", "nginx TLSv1.3"},
			{"node client", "node server"},
			{"python client", "nginx TLSv1.2"},
			{"python asyncio_client", "python server"},
			{"go client", "python asyncio_server"},
		}...)
	}
	s := newTLSSandbox(t)
	var clients, servers []*peer
	for i, pair := range pairs {
		servers, clients = append(servers, s.startServer(pair[1], 8000+i)), append(clients, s.startPeer(pair[0], 8000+i))
		clients[i].run("before")
	}
	module := startModule(t, loadRequests(t, "tls=true"), "cgroup", s.cgroupID)
	module.attachUprobes()

	want, total := make(map[*peer][]string), 0
	run := func(i int, protocol, phase string) {
		clients[i].run(phase)
		want[clients[i]] = append(want[clients[i]], phaseRows("client", protocol, phase)...)
		want[servers[i]] = append(want[servers[i]], phaseRows("server", protocol, phase)...)
		total += 2 * connections * requestsPerPhase
	}
	for i, pair := range pairs {
		protocol, phases := "http", []string{"old", "new", "again"}
		if strings.Contains(pair[0], "http2") {
			protocol, phases = "http2", phases[1:] // an old connection's header table was missed
		}
		for _, phase := range phases {
			run(i, protocol, phase)
		}
	}
	awaitRows(t, module.rows, total)

	// A map that is too small evicts sessions.
	dropped := module.Counters().Dropped
	evictSessions(t)
	for i, pair := range pairs {
		if !strings.Contains(pair[0], "http2") {
			run(i, "http", "old")
		}
	}
	awaitRows(t, module.rows, total)
	rows := module.stop()
	if module.Counters().Dropped == dropped {
		t.Error("the eviction does not count as a loss")
	}
	// On a starved machine, a connect or a handshake really takes long enough to get a row.
	rows = slices.DeleteFunc(rows, func(r row) bool { return r["operation"] == "connect" || r["operation"] == "handshake" })
	for i, pair := range pairs {
		t.Run(pair[0]+" to "+pair[1], func(t *testing.T) {
			for _, p := range []*peer{clients[i], servers[i]} {
				wantRows(t, where(rows, "pid", p.cmd.Process.Pid), tlsColumns, want[p]...)
			}
		})
	}
}

// The server waits inside SSL_read while another process starts more sessions and calls than the maps hold.
func TestTLSOutlastsFakeLibrary(t *testing.T) {
	needs.Programs(t, "gcc", "/usr/bin/python3")
	s, hostile := newTLSSandbox(t), newSandbox(t)
	gcc := exec.Command("gcc", "-x", "c", "-o", hostile.dir+"/fake", "-")
	gcc.Stdin = strings.NewReader(`#define _GNU_SOURCE
		#include <alloca.h>
		#include <sched.h>
		#include <setjmp.h>
		#include <unistd.h>
		static jmp_buf back;
		long SSL_new(long address) { return address; }
		int SSL_read(long ssl) { if (ssl) longjmp(back, 1); return 0; }
		static void abandon(long depth) { *(volatile char *)alloca(16 * depth) = 0; if (!setjmp(back)) SSL_read(depth); }
		int main(void) {
			for (char c; read(0, &c, 1) > 0; write(1, &c, 1))
				for (long i = 1; i <= 16384; i++) {
					/* Each CPU keeps its latest entries of an LRU map to itself. */
					if (i % 256 == 1) sched_setaffinity(0, sizeof(long), (void *)&(long){1UL << i / 256 % sysconf(_SC_NPROCESSORS_ONLN)});
					abandon(SSL_new(i));
				}
		}`)
	must(t, gcc.Run())
	fake := hostile.startPeer("fake library", 0)
	server, client := s.startServer("python blocking_server", 443), s.startPeer("python client", 443)
	client.run("before")
	b := loadRequests(t, "tls=true")
	b.Manifest.Maps = map[string]modbundle.MapSize{"sessions": {Entries: 4096}, "ssl_calls": {Entries: 1024}}
	module := startModule(t, b, "cgroup", s.cgroupID)
	module.attachUprobes()

	client.run("new")
	fake.run("")
	client.run("old")
	rows := func() []row {
		return slices.DeleteFunc(slices.Clone(module.rows()), func(r row) bool { return r["outcome"] != "ok" })
	}
	awaitRows(t, rows, 4*connections*requestsPerPhase)
	for side, p := range map[string]*peer{"client": client, "server": server} {
		wantRows(t, where(rows(), "pid", p.cmd.Process.Pid), tlsColumns, append(phaseRows(side, "http", "new"), phaseRows(side, "http", "old")...)...)
	}
}

func TestTLSIsOffByDefault(t *testing.T) {
	needs.Programs(t, "strip") // the virtual machine runs only TestTLS
	s := newTLSSandbox(t)
	server, client := s.startServer("go server", 443), s.startPeer("go client", 443)
	module := startModule(t, loadRequests(t), "cgroup", s.cgroupID)
	if n := len(module.pending); n > 0 {
		t.Errorf("the module has asked for %d uprobes", n)
	}
	client.run("new")
	for _, p := range []*peer{client, server} {
		wait.Until(t, "the traffic is counted", func() bool { return len(where(module.rows(), "pid", p.cmd.Process.Pid)) > 0 })
	}
	wantDistinct(t, where(module.stop(), "outcome", "unknown"), "protocol operation", "tls -")
}

// What the probes miss has only its turns: the start of a connection, or a whole program.
func TestTLSUndecoded(t *testing.T) {
	needs.Programs(t, "strip") // the virtual machine runs only TestTLS
	s := newTLSSandbox(t)
	server, client := s.startServer("go server", 443), s.startPeer("go client", 443)
	module := startModule(t, loadRequests(t, "tls=true"), "cgroup", s.cgroupID)
	client.run("early")
	module.attachUprobes()
	client.run("old")
	for side, p := range map[string]*peer{"client": client, "server": server} {
		wait.For(t, wait.Timeout, "the "+side+" has rows for both phases", func() error {
			rows := where(module.rows(), "pid", p.cmd.Process.Pid)
			decoded, missed := where(where(rows, "tls", true), "outcome", "ok"), project(where(rows, "protocol", "tls"), "peer_address")
			if len(decoded) != connections*requestsPerPhase || len(slices.Compact(sorted(missed))) != connections {
				return fmt.Errorf("got %d requests, and undecoded traffic of %v", len(decoded), missed)
			}
			return nil
		})
	}

	// Uprobes spare the program that attaches them, which here stands in for Java.
	own := startModule(t, loadRequests(t, "tls=true"), "pid", uint64(os.Getpid()))
	own.attachUprobes()
	must(t, s.net.NS.Do(func() error {
		conn, err := tls.Dial("tcp", "127.0.0.1:443", &tls.Config{InsecureSkipVerify: true})
		if err != nil {
			return err
		}
		defer conn.Close()
		_, _ = io.WriteString(conn, "GET / HTTP/1.0\r\n\r\n")
		_, err = io.ReadAll(conn)
		return err
	}))
	wait.Until(t, "the traffic is counted", func() bool { return len(where(own.rows(), "peer_port", 443)) > 0 })
	wantDistinct(t, where(own.stop(), "peer_port", 443), tlsColumns, "client tls false - - unknown 127.0.0.1")
}

func TestTLSLaterPrograms(t *testing.T) {
	needs.Programs(t, "curl")
	s := newTLSSandbox(t)
	module := startModule(t, loadRequests(t, "tls=true"), "cgroup", s.cgroupID)
	module.attachUprobes()
	s.startServer("go server", 443)
	client := s.startPeer("go client", 443)
	wait.Until(t, "the program is probed", func() bool {
		client.run("first")
		return len(where(module.rows(), "outcome", "ok")) > 0
	})
	client.run("later")
	want := append(phaseRows("client", "http", "later"), phaseRows("server", "http", "later")...)
	s.run("curl", "-sSko", "/dev/null", "--http2", "--interface", "127.0.1.1", "https://127.0.2.1/later/curl")
	want = append(want, "client http2 true /later/curl 200 ok 127.0.2.1", "server http2 true /later/curl 200 ok 127.0.1.1")
	later := func() []row {
		return slices.DeleteFunc(slices.Clone(module.rows()), func(r row) bool { return !strings.HasPrefix(fmt.Sprint(r["route"]), "/later") })
	}
	awaitRows(t, later, len(want))
	wantRows(t, later(), tlsColumns, want...)
}

// PostgreSQL forks for each connection, starts TLS in midstream and gives OpenSSL functions
// instead of a socket, as libpq does.
func TestTLSPostgres(t *testing.T) {
	needs.Root(t)
	db := pgtest.Run(t)
	path, err := db.WriteFile("server.pem", newCertificate(t))
	must(t, err)
	_, err = db.WriteFile("data/postgresql.auto.conf", fmt.Appendf(nil, "ssl = on\nssl_cert_file = '%s'\nssl_key_file = '%[1]s'\n", path))
	must(t, err)
	db.Stop()
	must(t, db.Start(t.Context()))
	module := startModule(t, loadRequests(t, "tls=true"), "tls", 1)
	module.attachUprobes()

	const clients = 3
	query := fmt.Sprintf("SELECT missing_%d", db.PID())
	for range clients {
		out, _ := exec.Command("psql", strings.Replace(db.URL, "disable", "require", 1), "-c", query).CombinedOutput()
		if !bytes.Contains(out, []byte("does not exist")) {
			t.Fatalf("psql: %s", out)
		}
	}
	queries := func() []row { return where(module.rows(), "statement", query) }
	awaitRows(t, queries, 2*clients)
	wantRows(t, queries(), "side protocol status", slices.Repeat([]string{"client postgres 42703", "server postgres 42703"}, clients)...)
}

// A connection can outlive the process that had its session, whose PID any pod may get next.
func TestTLSReusedPID(t *testing.T) {
	needs.Programs(t, "cc")
	s := newSandbox(t)
	must(t, exec.Command("cc", "-o", s.dir+"/reuse", "testdata/reuse.c").Run())
	cmd := exec.Command(s.dir + "/reuse")
	cmd.SysProcAttr = &syscall.SysProcAttr{UseCgroupFD: true, CgroupFD: int(s.cgroup.Fd())}
	in, err := cmd.StdinPipe()
	must(t, err)
	defer in.Close()
	must(t, s.net.NS.Do(cmd.Start))
	module := startModule(t, loadRequests(t, "tls=true"), "cgroup", s.cgroupID)
	module.attachUprobes()
	_, err = fmt.Fprintln(in)
	must(t, err)
	must(t, cmd.Wait())
	wantRows(t, where(module.stop(), "protocol", "http"), "route", "/real")
}
