//go:build e2e

package wine

import (
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"
	"unicode/utf16"

	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
	"trivet/test/kit/winetest"
)

// timeout bounds every wait. Only a failing test reaches it.
const timeout = time.Minute

func TestMain(m *testing.M) { os.Exit(harness.Main(m)) }

// A laptop is a Windows machine whose user is an operator of the cluster.
type laptop struct {
	*winetest.Machine
	cluster *harness.Cluster
}

// TestWindowsCLI is one test because a Machine is slow to install.
func TestWindowsCLI(t *testing.T) {
	needs.Proof(t)
	harness.Require(t, harness.NGINX)
	l := laptop{winetest.Start(t), nil}
	t.Run("unit tests", l.testUnits)
	l.cluster = harness.StartServers(t)
	l.cluster.Modules = true
	l.cluster.StartAppAndNode(t)
	l.logIn(t)
	t.Run("doctor", l.testDoctor)
	t.Run("filtered intercept", l.testFilteredIntercept)
	t.Run("hosts", l.testHosts)
	t.Run("query", l.testQuery) // while all nodes are running
	t.Run("environment and volumes", l.testEnvironmentAndVolumes)
	t.Run("session", l.testSession)
	t.Run("project file", l.testProjectFile)
	t.Run("saved files", l.testSavedFiles)
	t.Run("leader dies", l.testLeaderDeath)
	t.Run("connect", l.testConnect) // last, because ending cmd.exe leaves its child running
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func wantText(t *testing.T, what, got string, want ...string) {
	t.Helper()
	for _, text := range want {
		if !strings.Contains(got, text) {
			t.Errorf("%s lacks %q:\n%s", what, text, got)
		}
	}
}

// wantPrivate checks the mode that Wine has derived from a file's access control list. It gives
// the group the rights of the user.
func (l laptop) wantPrivate(t *testing.T, name string) {
	t.Helper()
	info, err := os.Stat(l.Path(name))
	must(t, err)
	if info.Mode()&0o007 != 0 {
		t.Errorf("%s has mode %v", name, info.Mode())
	}
}

// redirected returns text as ">" writes it in Windows PowerShell 5.
func redirected(text string) string {
	data, _ := binary.Append(nil, binary.LittleEndian, utf16.Encode([]rune("\ufeff"+strings.ReplaceAll(text, "\n", "\r\n"))))
	return string(data)
}

// start runs trivet until the test ends.
func (l laptop) start(t *testing.T, args ...string) *harness.Intercept {
	return harness.LaunchIntercept(t, "windows", l.Command(slices.Insert(args, 0, "trivet", "-o", "jsonl")...))
}

// startInConsole is like start for a command that the test must end with Ctrl-C.
func (l laptop) startInConsole(t *testing.T, args ...string) (_ *harness.Intercept, pressCtrlC func()) {
	i := harness.LaunchIntercept(t, "console", l.Command(slices.Insert(args, 0, "app", "console", "trivet", "-o", "jsonl")...))
	return i, func() {
		t.Helper()
		l.WriteFile(t, "ctrl-c", "")
		if code, err := i.Wait(harness.Deadline(t, timeout)); code != 130 || err != nil {
			t.Fatalf("after Ctrl-C: exit %d, %v; want 130: %s", code, err, i.Stderr())
		}
	}
}

// call returns the body of the workload's response to a request with the header x-dev.
func (l laptop) call(t *testing.T, developer string) (string, error) {
	conn, err := l.cluster.V4.Dial(t.Context())
	if err != nil {
		return "", err
	}
	defer conn.Close()
	fmt.Fprintf(conn, "GET / HTTP/1.0\r\nX-Dev: %s\r\n\r\n", developer)
	response, err := io.ReadAll(conn.Conn)
	_, body, _ := strings.Cut(string(response), "\r\n\r\n")
	return strings.TrimSpace(body), err
}

func (l laptop) awaitBody(t *testing.T, developer, want string) {
	t.Helper()
	wait.For(t, timeout, "the right program responds", func() error {
		if got, err := l.call(t, developer); got != want {
			return fmt.Errorf("body = %q, %v; want %q", got, err, want)
		}
		return nil
	})
}

// testUnits runs the tests of the code that has an implementation for Windows.
func (l laptop) testUnits(t *testing.T) {
	for pkg, name := range map[string]string{
		"internal/sys/fsutil": "TestWriteFileWaitsForReader", "internal/sys/sockutil": "TestListeners",
	} {
		winetest.Build(t, "test", "-c", "-vet=off", "-o", l.Path("unit.exe"), "trivet/"+pkg)
		wantText(t, pkg, l.MustRun(t, "unit", "-test.v", "-test.run", name), "--- PASS: "+name)
	}
}

func (l laptop) logIn(t *testing.T) {
	l.WriteFile(t, "token.txt", redirected(l.cluster.MustRun(t, "admin", "token", "create", "--role", "operator", "--name", "wendy").Out))
	l.MustRun(t, "trivet", "login", "--server", l.cluster.Dev.Addresses[0], "--token", "@token.txt", "--name", "wendy")
	l.wantPrivate(t, `C:\users\root\.config\trivet\config.yaml`)
}

func (l laptop) testDoctor(t *testing.T) {
	// The cluster's findings, and so the exit code, depend on the machine's load.
	r, levels := l.Run(t, "trivet", "doctor", "-o", "json"), map[string]string{}
	r.Code = 0
	for _, f := range harness.JSON[struct {
		Items []struct{ Kind, Check, Level string }
	}](t, r).Items {
		levels[f.Kind+" "+f.Check] = f.Level
	}
	if levels["context certificate"] != "ok" || levels["cluster leader"] != "ok" {
		t.Errorf("findings:\n%s%s", r.Out, r.Err)
	}
}

func (l laptop) testFilteredIntercept(t *testing.T) {
	port := fmt.Sprint(harness.FreePort(t))
	i, pressCtrlC := l.startInConsole(t, "intercept", harness.Workload, "-p", port+":http", "--header", "x-dev=wendy")
	i.Await(t, timeout, "active", 0)
	wantText(t, "the first warning", i.Await(t, timeout, "warning", 0).Message, "listening", port)
	harness.Launch(t, l.Command("app", "serve", port))
	l.awaitBody(t, "wendy", "windows")
	if got, err := l.call(t, "other"); got != harness.App {
		t.Errorf("another developer got %q, %v", got, err)
	}
	wantText(t, "the list", l.MustRun(t, "trivet", "list"), " wendy (port 8080: x-dev=wendy)")
	// The name of a Windows user begins with a domain.
	wantText(t, "the sessions", fmt.Sprint(l.cluster.Sessions(t, l.cluster.Leader(t))), " root@")
	wantText(t, "the requests", l.MustRun(t, "trivet", "replay", "--list"), "GET", "200")
	wantText(t, "the replay", l.MustRun(t, "trivet", "replay"), "windows")
	pressCtrlC()
	if left := l.cluster.Intercepts(t, l.cluster.Leader(t)); len(left) > 0 {
		t.Errorf("Ctrl-C left %v", left)
	}
	l.awaitBody(t, "wendy", harness.App)
}

func (l laptop) testHosts(t *testing.T) {
	const original = "\ufeff# The user's own lines\r\n127.0.0.1 localhost\r\n192.0.2.1\tprinter"
	l.WriteFile(t, winetest.HostsFile, original)
	awaitOriginal := func() {
		t.Helper()
		wait.For(t, timeout, "the hosts file is restored", func() error {
			if got := l.ReadFile(t, winetest.HostsFile); got != original {
				return fmt.Errorf("content = %q", got)
			}
			return nil
		})
	}
	if r := l.Run(t, "app", "get", "http://web:8080"); r.Code == 0 {
		t.Fatal("the name works without trivet")
	}
	i, pressCtrlC := l.startInConsole(t, "connect", "--hosts", harness.Workload)
	i.Await(t, timeout, "hosts", 0)
	for _, name := range []string{"web", "web." + harness.Namespace} {
		if got := l.MustRun(t, "app", "get", "http://"+name+":8080"); got != harness.App {
			t.Errorf("%s responded %q, want %q", name, got, harness.App)
		}
	}
	pressCtrlC()
	awaitOriginal()

	// It is also the default of "trivet run", and is undone after a crash.
	session := l.start(t, "run", harness.Workload)
	session.Await(t, timeout, "ready", 0)
	if got := l.MustRun(t, "trivet", "exec", "--", "app", "get", "http://web:8080"); got != harness.App {
		t.Errorf("body = %q, want %q", got, harness.App)
	}
	must(t, session.Kill())
	awaitOriginal()
}

func (l laptop) testEnvironmentAndVolumes(t *testing.T) {
	volume := t.TempDir()
	for _, name := range []string{"config", "Key", "key", "nul", "a:b", "dot.", `..\up`} {
		must(t, os.WriteFile(filepath.Join(volume, name), []byte(name), 0o644))
	}
	must(t, os.Symlink("config", filepath.Join(volume, "link")))
	l.cluster.AddNode(t, "node-2", fmt.Appendf(nil, `workloads: [{namespace: %s, name: files, pods: [{name: files-0, ip: 127.0.0.1, containers: [
  {name: app, pid: %d, env: {X_COLOR: blü, x_color: red, Path: /pod}, volumes: [%q], ports: [{port: 80, listen: "127.0.0.1:%d", app: "127.0.0.1:9"}]}]}]}]`,
		harness.Namespace, os.Getpid(), volume, harness.FreePort(t)))
	wait.Until(t, "the workload is listed", func() bool { return strings.Contains(l.cluster.MustRun(t, "list", "-A").Out, "files") })
	i := l.start(t, "run", "files", "--network", "proxy", "--env-file", "pod.env", "--env", "*", "--mount", "volumes")
	i.Await(t, timeout, "ready", 0)

	wantText(t, "the environment file", l.ReadFile(t, "pod.env"), "X_COLOR='blü'\n", `TRIVET_ROOT='C:\work\volumes'`)
	l.wantPrivate(t, "pod.env")
	wantText(t, "the environment", l.MustRun(t, "trivet", "exec", "--", "app", "env", "X_COLOR", "PATH"), "blü\n", `C:\bin`)

	copies := "volumes" + volume
	l.wantPrivate(t, "volumes")
	var got []string
	entries, _ := os.ReadDir(l.Path(copies))
	for _, e := range entries {
		got = append(got, e.Name()+"="+l.ReadFile(t, copies+"/"+e.Name()))
	}
	if want := "[Key=Key config=config link=config]"; fmt.Sprint(got) != want {
		t.Errorf("copies = %v, want %s", got, want)
	}
	wantText(t, "the warnings", fmt.Sprint(i.Events("warning", 0)), "case: x_color", "/key", "/nul", "/a:b", "/dot.", `/..\up`)
	must(t, os.WriteFile(filepath.Join(volume, "config"), []byte("changed"), 0o644))
	wait.For(t, timeout, "the copy follows the pod", func() error {
		if got := l.ReadFile(t, copies+"/config"); got != "changed" {
			return fmt.Errorf("content = %q", got)
		}
		return nil
	})

	l.MustRun(t, "trivet", "stop")
	<-i.Done()
	if _, err := os.Stat(l.Path("volumes")); err == nil {
		t.Errorf("the copies remain: %v", i.Events("warning", 0))
	}
}

func (l laptop) testSession(t *testing.T) {
	port := fmt.Sprint(harness.FreePort(t))
	l.MustRun(t, "trivet", "run", harness.Workload, "-p", port+":http", "--all", "--env", "X_COLOR=-session", "--network", "proxy", "--detach")
	if r := l.Run(t, "trivet", "exec", "--", "cmd", "/c", "exit 42"); r.Code != 42 {
		t.Errorf("exit code = %d, want 42: %s", r.Code, r.Err)
	}
	// The working directory is searched, but after PATH.
	l.WriteFile(t, "app.cmd", "@exit 1\r\n")
	l.WriteFile(t, "server.cmd", `@C:\bin\app serve %1`+"\r\n")
	defer os.Remove(l.Path("app.cmd"))
	wantText(t, "the variable", l.MustRun(t, "trivet", "exec", "--", "app", "env", "X_COLOR"), "-session")
	server := harness.Launch(t, l.Command("trivet", "exec", "--", "server", port))
	l.awaitBody(t, "", "windows-session")

	l.MustRun(t, "trivet", "stop")
	<-server.Done()
	l.awaitBody(t, "", harness.App)
	wait.Until(t, "the script's child has ended", func() bool {
		resp, err := http.Get("http://127.0.0.1:" + port)
		if err == nil {
			resp.Body.Close()
		}
		return err != nil
	})
	if r := l.Run(t, "trivet", "exec", "--", "app", "env"); !strings.Contains(r.Err, "no session is running") {
		t.Errorf("exec after stop: %+v", r)
	}
}

// testConnect pastes the hint of the proxy into the shell that has started it.
func (l laptop) testConnect(t *testing.T) {
	hint := l.start(t, "connect", harness.Workload, "-p", "0").Await(t, timeout, "listening", 0).Hint
	wantText(t, "the hint outside cmd.exe", hint, "$env:http_proxy = 'http://127.0.0.1:")
	proxy := harness.LaunchIntercept(t, "cmd", l.Command("cmd", "/c", "trivet", "connect", harness.Workload, "-p", "0", "-o", "jsonl"))
	l.WriteFile(t, "pasted.cmd", "@echo off\r\n"+proxy.Await(t, timeout, "listening", 0).Hint+"\r\napp get http://web:8080\r\n")
	if got := l.MustRun(t, "cmd", "/c", "pasted.cmd"); got != harness.App {
		t.Errorf("body = %q, want %q", got, harness.App)
	}
}

func (l laptop) testProjectFile(t *testing.T) {
	l.WriteFile(t, "trivet.yaml", redirected("workload: web\nnetwork: proxy\n"))
	defer os.Remove(l.Path("trivet.yaml"))
	if got := l.MustRun(t, "trivet", "run", "--", "app", "get", "http://web:8080"); got != harness.App {
		t.Errorf("body = %q, want %q", got, harness.App)
	}
}

// testSavedFiles checks the files that an operator keeps, some of them as PowerShell would save them.
func (l laptop) testSavedFiles(t *testing.T) {
	l.MustRun(t, "trivet", "admin", "snapshot", "save", "backup")
	l.wantPrivate(t, "backup")
	l.MustRun(t, "trivet", "module", "build", "exec-snoop", "--file", "snoop.trivet", "--key-file", "signing")
	l.wantPrivate(t, "signing")
	l.WriteFile(t, "signing", redirected(l.ReadFile(t, "signing")))
	l.MustRun(t, "trivet", "module", "build", "snoop.trivet", "--key-file", "signing")
}

func (l laptop) testQuery(t *testing.T) {
	l.MustRun(t, "trivet", "module", "deploy", "exec-snoop")
	defer l.cluster.MustRun(t, "module", "delete", "exec-snoop")
	marker := rand.Text()
	must(t, exec.Command("/bin/true", marker).Run())
	query := fmt.Sprintf(`SELECT count(*) AS n FROM exec_snoop WHERE arguments = '/bin/true %s'`, marker)
	wait.For(t, timeout, "the query finds the row", func() error {
		if got := l.MustRun(t, "trivet", "sql", query, "-o", "jsonl"); got != `{"n":1}` {
			return fmt.Errorf("result = %s", got)
		}
		return nil
	})
}

// testLeaderDeath kills the server that relays a download, which is larger than all buffers on its way.
func (l laptop) testLeaderDeath(t *testing.T) {
	c, content := l.cluster, make([]byte, 64<<20)
	_, _ = rand.Read(content)
	c.Nginx.WriteFile(t, "large", content)
	leader := c.Leader(t)
	download := harness.LaunchIntercept(t, "download", l.Command("trivet", "run", harness.Workload, "--network", "proxy",
		"--via", "relay", "--server", c.Dev.Addresses[leader], "--server", c.Dev.Addresses[(leader+1)%len(c.Dev.Addresses)],
		"--", "app", "download", "http://web:8080/large"))
	download.Await(t, timeout, "started", 0)
	c.AwaitCarriers(t, leader)
	must(t, c.Dev.Servers[leader].Kill())
	l.WriteFile(t, "resume", "")
	if got, want := download.Await(t, timeout, "downloaded", 0).Message, fmt.Sprintf("%x", sha256.Sum256(content)); got != want {
		t.Errorf("SHA-256 = %s, want %s", got, want)
	}
	if code, err := download.Wait(harness.Deadline(t, timeout)); code != 0 || err != nil {
		t.Errorf("exit %d, %v: %s", code, err, download.Stderr())
	}
}
