//go:build e2e

package system

import (
	"bufio"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"trivet/dev/launch"
	"trivet/internal/output/render"
	"trivet/test/kit/dockertest"
	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
	"trivet/test/kit/netnstest"
	"trivet/test/kit/wait"
)

// A dockerLaptop is a CLI whose engine is in other namespaces.
type dockerLaptop struct {
	*harness.Cluster
	engine *dockertest.Engine
	// temp is the CLI's TMPDIR.
	temp string
	// volume and file are volumes of the workload "files".
	volume, file string
}

// The values of the workload "files".
const (
	dockerSecret = "pa$$ 'word"
	dockerKey    = "line 1\nline 2"
)

func startDockerLaptop(t *testing.T) *dockerLaptop {
	needs.Programs(t, "/usr/bin/python3", "/usr/bin/curl", "/usr/bin/node")
	l := &dockerLaptop{Cluster: harness.Start(t), engine: dockertest.Start(t), temp: t.TempDir(), volume: t.TempDir(), file: t.TempDir() + "/a,b.conf"}
	l.CLIEnv = append([]string{"http_proxy=", "HTTP_PROXY=", "TMPDIR=" + l.temp, "X_COLOR=local"}, l.engine.Env...)
	l.Nginx.WriteFile(t, "name", []byte("web"))
	l.writeVolumes(t, "old")
	pod := netnstest.New(t)
	_, end := netnstest.Connect(t, netnstest.New(t), pod)
	l.AddNode(t, "node-2", fmt.Appendf(nil, `workloads: [{namespace: %s, name: files, pods: [{name: files-0, netns: %s, ip: %s, containers: [
  {name: app, pid: %d, env: {X_COLOR: blue, X_SECRET: %q, X_KEY: %q}, volumes: [%q, %q]}]}]}]`,
		harness.Namespace, pod.Path, end.V4, os.Getpid(), dockerSecret, dockerKey, l.volume, l.file))
	wait.Until(t, "the workload is listed", func() bool { return strings.Contains(l.MustRun(t, "list", "-A").Out, "files") })
	return l
}

// writeVolumes leaves text in the file, and in a directory of the volume that it also names.
func (l *dockerLaptop) writeVolumes(t *testing.T, text string) {
	dir := filepath.Join(l.volume, text)
	for _, err := range []error{
		os.RemoveAll(l.volume + "/old"), os.Mkdir(dir, 0o700), os.WriteFile(dir+"/key", []byte(text), 0o600), os.WriteFile(l.file, []byte(text), 0o600),
	} {
		if err != nil {
			t.Fatal(err)
		}
	}
}

// args returns the arguments of trivet, which are followed by those of "docker run" for a script.
func (*dockerLaptop) args(prefix, script string) []string {
	return append(strings.Fields(prefix), dockertest.RunArgs("bash", "-c", script)...)
}

func (l *dockerLaptop) start(t *testing.T, args ...string) *backgroundCLI {
	return startCLI(t, "trivet", l.Env(harness.ClientContext), args...)
}

func (l *dockerLaptop) expect(t *testing.T, want harness.Result, args ...string) {
	t.Helper()
	if r := l.Trivet(t, harness.ClientContext, args...); r.Code != want.Code || r.Out != want.Out || !strings.Contains(r.Err, want.Err) {
		t.Errorf("%s: got %+v, want %+v", args, r, want)
	}
}

// detach starts a session and returns its process ID.
func (l *dockerLaptop) detach(t *testing.T, flags string) int {
	p := harness.JSON[struct{ Pid int }](t, l.Trivet(t, harness.ClientContext, strings.Fields("run --docker --detach -o json "+flags)...))
	stop := exec.Command(harness.Binary(t), "stop", "--all")
	stop.Env = l.Env(harness.ClientContext)
	t.Cleanup(func() { _ = stop.Run() }) // fails unless the test has left the session running
	return p.Pid
}

// checkClean returns an error that lists what sessions have left behind.
func (l *dockerLaptop) checkClean(t *testing.T) error {
	left, _ := filepath.Glob(l.temp + "/trivet-*")
	left = append(left, strings.Fields(l.engine.Run(t, "ps", "--all", "--format", "{{.Names}}"))...)
	left = append(left, strings.Fields(l.engine.Run(t, "volume", "ls", "--quiet"))...)
	if list := l.MustRun(t, "list").Out; strings.Contains(list, "(port ") {
		left = append(left, list)
	}
	if len(left) > 0 {
		return fmt.Errorf("these remain: %q", left)
	}
	return nil
}

// subtest runs f, which must leave nothing behind.
func (l *dockerLaptop) subtest(t *testing.T, name string, f func(*testing.T)) {
	t.Run(name, func(t *testing.T) {
		f(t)
		if err := l.checkClean(t); err != nil {
			t.Error(err)
		}
	})
}

// readGreeting returns all that a server sends.
func readGreeting(t *testing.T, conn net.Conn, err error) string {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	data, err := io.ReadAll(conn)
	if err != nil {
		t.Errorf("read from %s: %v", conn.RemoteAddr(), err)
	}
	return string(data)
}

// greetCaller returns what an intercepted connection receives.
func (l *dockerLaptop) greetCaller(t *testing.T) string {
	t.Helper()
	conn, err := l.V4.Dial(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	return readGreeting(t, conn.Conn, nil)
}

// greeter returns a script that answers each connection to a Python address with an
// expression, in which peer is the client's address.
func greeter(address, expression string) string {
	return fmt.Sprintf(`exec python3 -uc 'import os, socket
address = %s
server = socket.create_server(address, family=socket.AF_INET6 if ":" in address[0] else socket.AF_INET)
print("listening on", server.getsockname()[1], ".")
while True: conn, peer = server.accept(); conn.sendall(str(%s).encode()); conn.close()'`, address, expression)
}

// TestDocker covers "trivet run --docker" with an engine in other namespaces than the CLI.
func TestDocker(t *testing.T) {
	t.Parallel()
	l := startDockerLaptop(t)
	const (
		run       = "run web --docker -- "
		intercept = "web -p 80:" + harness.PortName + " --all"
	)

	l.subtest(t, "outbound", func(t *testing.T) {
		big := make([]byte, 16<<20)
		_, _ = rand.Read(big)
		l.Nginx.WriteFile(t, "big", big)
		laptop, err := launch.Listen(nil, "127.0.0.1")
		if err != nil {
			t.Fatal(err)
		}
		defer laptop.Close()
		go func() {
			_ = http.Serve(laptop, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, "laptop") }))
		}()
		udp := startPodUDPEcho(t, l.Cluster)
		script := fmt.Sprintf(`curl -fsS web:8080/big | sha256sum
curl -fsS web.%s:8080/name {host.docker.internal,mine}:%d; echo " $(hostname)"
exec 3<>/dev/udp/web/%d; printf x >&3; head -c1 <&3
curl -s web:1`, harness.Namespace, laptop.Addr().(*net.TCPAddr).Port, udp)
		const flags = "run web --docker -- --add-host mine:host-gateway -h box"
		want := fmt.Sprintf("%x  -\nweblaptoplaptop box\nx", sha256.Sum256(big))
		l.expect(t, harness.Result{Code: 7, Out: want, Err: "cannot reach web:1"}, l.args(flags, script)...)
	})
	l.subtest(t, "sidecars and a new pod", func(t *testing.T) {
		api := startDeployment(t, l.Cluster)
		l.detach(t, "api")
		api.deploy(t, "r2")
		wait.Until(t, "a container has the new pod's variables", func() bool {
			return l.Trivet(t, harness.ClientContext, l.args("exec --docker --", "echo $RELEASE")...).Out == "r2\n"
		})
		script := fmt.Sprintf("curl -fsS 127.0.0.1:%d; /usr/bin/python3 -c '%s'", api.port, bindPodIP)
		l.expect(t, harness.Result{Out: "sidecar of r2"}, l.args("exec --docker --", script)...)
		l.MustRun(t, "stop")
	})
	l.subtest(t, "standard input", func(t *testing.T) {
		cmd := exec.Command(harness.Binary(t), l.args(run+"-i", "tr a-z A-Z; exit 42")...)
		cmd.Env, cmd.Stdin = append(os.Environ(), l.Env(harness.ClientContext)...), strings.NewReader("input")
		if out, err := cmd.Output(); string(out) != "INPUT" || cmd.ProcessState.ExitCode() != 42 {
			t.Errorf("got %q, %v; want INPUT and exit code 42", out, err)
		}
	})
	l.subtest(t, "environment and volumes", func(t *testing.T) {
		p := l.start(t, l.args("run files --env X_FLAG=trivet --docker -- -u 1234 -e X_FLAG=docker", fmt.Sprintf(`trap 'exit 5' TERM
echo "$X_COLOR $X_FLAG $X_SECRET $X_KEY $(hostname)."; touch %s/own
while :; do echo "volumes: $(cat %[1]s/*/key %s) $(ls -m %[1]s)."; sleep 0.2; done`, l.volume, l.file))...)
		p.await(t, `blue docker pa\$\$ 'word line 1\nline 2 files-0\.\nvolumes: oldold old, own\.`)
		lines, _ := filepath.Glob("/proc/[0-9]*/cmdline")
		for _, name := range lines {
			if line, _ := os.ReadFile(name); strings.Contains(string(line), dockerSecret) || strings.Contains(string(line), dockerKey) {
				t.Errorf("%s shows a secret: %q", name, line)
			}
		}
		l.writeVolumes(t, "new")
		p.await(t, `volumes: newnew new, own\.`)
		_ = p.Signal(syscall.SIGTERM)
		p.wantExit(t, 5, "")
	})
	l.subtest(t, "session", func(t *testing.T) {
		l.detach(t, intercept+" -p 53:53/UDP")
		l.Trivet(t, harness.ClientContext, "exec", "--", "curl", "web").WantFailure(t, render.ExitUsage, "outside the session", "docker run IMAGE curl web")
		// Like Delve, this server asks who owns the socket of its peer.
		const owner = `[f[7] for t in ("tcp", "tcp6") for f in map(str.split, open("/proc/net/" + t)) if f[1].endswith(":%04X" % peer[1])]`
		for _, tt := range []struct{ address, expression, want string }{
			{`("0.0.0.0", 80)`, `"x" * 5000000`, strings.Repeat("x", 5e6)},
			{`("127.0.0.1", 80)`, `"x" * 5000000 + str(` + owner + `)`, strings.Repeat("x", 5e6) + "['1234']"},
			{`("::1", 80)`, `peer[0]`, "::1"},
			{`(socket.gethostbyname("web"), 80)`, `address[0] == socket.gethostbyname(socket.gethostname())`, "True"},
		} {
			p := l.start(t, l.args("exec -- docker run -u 1234", greeter(tt.address, tt.expression))...)
			if got := l.greetCaller(t); got != tt.want {
				t.Errorf("%s: got %d bytes, which end with %q\n%s", tt.address, len(got), got[max(len(got)-20, 0):], p.Stderr())
			}
			_ = p.Signal(syscall.SIGTERM)
			p.wantExit(t, 128+int(syscall.SIGTERM), "")
		}
		const echo = `exec python3 -c 'import socket; s = socket.socket(type=socket.SOCK_DGRAM); s.bind(("127.0.0.1", 53)); ` +
			`print("bound", flush=True); s.sendto(*s.recvfrom(9))'`
		p := l.start(t, l.args("exec -- docker run", echo)...)
		p.await(t, "bound")
		conn, err := l.DialUDP(t.Context(), l.V4)
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		defer context.AfterFunc(harness.Deadline(t, waitTimeout), func() { _ = conn.Close() })()
		_, _ = conn.Write([]byte("x"))
		if _, err := conn.Read(make([]byte, 1)); err != nil {
			t.Errorf("intercepted UDP: %v\n%s", err, p.Stderr())
		}
		local := harness.FreePort(t)
		if r := l.Trivet(t, harness.ClientContext,
			l.args(fmt.Sprintf("exec --docker -- -dp %d:81", local), greeter(`("127.0.0.1", 81)`, `"published"`))...); r.Code != 0 {
			t.Fatalf("start a container in the background: %+v", r)
		}
		wait.Until(t, "the published port answers", func() bool {
			out, _ := exec.Command("bash", "-c", fmt.Sprint("cat </dev/tcp/127.0.0.1/", local)).Output()
			return string(out) == "published"
		})
		l.MustRun(t, "stop")
	})
	l.subtest(t, "debugger and Ctrl-C", func(t *testing.T) {
		stderr, w, err := os.Pipe()
		if err != nil {
			t.Fatal(err)
		}
		defer stderr.Close()
		cmd := exec.CommandContext(harness.Deadline(t, waitTimeout), harness.Binary(t),
			l.args("run "+intercept+" --docker --", "exec node --inspect-brk=0 -e 0")...)
		cmd.Env, cmd.Stderr = append(os.Environ(), l.Env(harness.ClientContext)...), w
		err = cmd.Start()
		_ = w.Close()
		if err != nil {
			t.Fatal(err)
		}
		// A launcher connects once, as soon as it sees the address.
		var address, output string
		for lines := bufio.NewScanner(stderr); address == "" && lines.Scan(); output += lines.Text() + "\n" {
			_, url, _ := strings.Cut(lines.Text(), "ws://")
			address, _, _ = strings.Cut(url, "/")
		}
		var version struct{ Browser string }
		resp, err := (&http.Client{Transport: new(http.Transport)}).Get("http://" + address + "/json/version")
		if err == nil {
			err = json.NewDecoder(resp.Body).Decode(&version)
			_ = resp.Body.Close()
		}
		if !strings.HasPrefix(version.Browser, "node") {
			t.Errorf("the debugger answered %+v, %v\n%s", version, err, output)
		}
		_ = cmd.Process.Signal(syscall.SIGINT)
		err = cmd.Wait()
		if cmd.ProcessState.ExitCode() != 128+int(syscall.SIGINT) {
			t.Errorf("after SIGINT: %v", err)
		}
	})
	l.subtest(t, "killed, with an engine behind SSH", func(t *testing.T) {
		dir := t.TempDir()
		ssh := fmt.Sprintf("#!/bin/sh\nexec env %s docker system dial-stdio\n", strings.Join(l.engine.Env, " "))
		if err := os.WriteFile(dir+"/ssh", []byte(ssh), 0o700); err != nil {
			t.Fatal(err)
		}
		env := append(l.Env(harness.ClientContext), "DOCKER_HOST=ssh://engine", "PATH="+dir+":"+os.Getenv("PATH"))
		p := startCLI(t, "trivet", env, l.args("run "+intercept+" --docker --", "trap '' TERM; "+greeter(`("127.0.0.1", 80)`, `"remote"`))...)
		p.await(t, "listening on 80")
		if got := l.greetCaller(t); got != "remote" {
			t.Errorf("got %q\n%s", got, p.Stderr())
		}
		_ = p.Signal(syscall.SIGKILL)
		wait.For(t, waitTimeout, "nothing remains", func() error { return l.checkClean(t) })
	})
	l.subtest(t, "sidecar ends", func(t *testing.T) {
		p := l.start(t, "run", "files", "--docker")
		p.await(t, "using pod")
		l.engine.Run(t, "kill", l.engine.Run(t, "ps", "--quiet"))
		p.wantExit(t, render.ExitUnavailable, "the sidecar container .* has ended")
	})
	l.subtest(t, "Compose", func(t *testing.T) { testCompose(t, l, intercept) })
	l.subtest(t, "no silent escape", func(t *testing.T) {
		trivet := func(line string) harness.Result { return l.Trivet(t, harness.ClientContext, strings.Fields(line)...) }
		trivet("run web -p 80 -- docker run --rm app").WantFailure(t, render.ExitUsage, "outside the session", "trivet run web -p 80 --docker -- --rm app")
		trivet(run+"--network host app").WantFailure(t, render.ExitUsage, "--network cannot be used", "host.docker.internal")
		p := l.start(t, "run", "web")
		p.await(t, "using pod")
		trivet("exec -- docker compose up").WantFailure(t, render.ExitUsage, "outside the session", " web --docker -- docker compose up")
		l.MustRun(t, "stop")
	})
}

func testCompose(t *testing.T, l *dockerLaptop, intercept string) {
	compose := []string{"docker", "compose"}
	if _, err := exec.LookPath("docker-compose"); err == nil {
		compose = []string{"docker-compose"}
	}
	local, file := harness.FreePort(t), filepath.Join(t.TempDir(), "compose.yaml")
	expression := fmt.Sprintf(`[os.environ.get(name) for name in ("X_SECRET", "X_KEY", "X_COLOR")] + `+
		`[open(%q).read() if os.path.exists(%[1]q) else "no file"]`, l.file)
	service := map[string]any{
		"image": dockertest.Image, "volumes": dockertest.Mounts, "command": []string{"bash", "-c", greeter(`("127.0.0.1", 80)`, expression)},
		"ports": []string{fmt.Sprint(local, ":80")}, "environment": []string{"X_COLOR=$$own"}, "restart": "always",
	}
	model, _ := json.Marshal(map[string]any{"services": map[string]any{"web": service, "db": map[string]any{"image": "absent"}}})
	if err := os.WriteFile(file, model, 0o600); err != nil {
		t.Fatal(err)
	}
	up := func(services ...string) []string {
		return slices.Concat([]string{"exec", "--"}, compose, []string{"-f", file, "up"}, services)
	}

	l.detach(t, intercept)
	p := l.start(t, up("web")...)
	if got, want := l.greetCaller(t), `[None, None, '$own', 'no file']`; got != want {
		t.Errorf("intercepted: got %s, want %s\n%s", got, want, p.Stderr())
	}
	l.MustRun(t, "stop")
	if err := l.checkClean(t); err != nil {
		t.Error(err)
	}

	session := l.detach(t, "files")
	l.Trivet(t, harness.ClientContext, up()...).WantFailure(t, render.ExitUsage, "no service files", "one of db, web")
	p = l.start(t, up("web")...)
	p.await(t, "(?s)listening on 80 .*overrides variables of the workload: X_COLOR")
	conn, err := net.Dial("tcp", fmt.Sprint("localhost:", local))
	content, _ := os.ReadFile(l.file)
	if got, want := readGreeting(t, conn, err), fmt.Sprintf(`[%q, 'line 1\nline 2', '$own', '%s']`, dockerSecret, content); got != want {
		t.Errorf("published: got %s, want %s", got, want)
	}
	_ = syscall.Kill(session, syscall.SIGKILL)
	wait.For(t, waitTimeout, "nothing remains", func() error { return l.checkClean(t) })
}
