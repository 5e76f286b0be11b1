//go:build e2e

package system

import (
	"fmt"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
	"trivet/test/kit/netnstest"
	"trivet/test/kit/netsim"
	"trivet/test/kit/nonroot"
	"trivet/test/kit/wait"
)

// laptopHosts has a byte order mark, CRLF and no last line end.
const laptopHosts = "\ufeff# mine\r\n127.0.0.1 localhost\r\n10.9.9.9 printer"

// A laptop has its own network, /etc and /run, no TUN device, and a user who may use sudo. As in a
// container, its hosts file is a mount.
type laptop struct {
	t         *testing.T
	enter     []string
	env       []string
	hostsFile string
}

func newLaptop(t *testing.T, c *harness.Cluster) *laptop {
	needs.Programs(t, "sudo", "nft", "node", "/usr/bin/python3")
	gateway, err := net.Listen("tcp", isolateCLI(t, c).String())
	if err != nil {
		t.Fatal(err)
	}
	link := netsim.NewLink(gateway, func() (net.Conn, error) { return net.Dial("tcp", c.Dev.Addresses[0]) })
	t.Cleanup(func() { link.Close() })
	dir := nonroot.Dir(t, harness.Binary(t))
	l := &laptop{t: t, hostsFile: dir + "/hosts"}
	if err := os.WriteFile(l.hostsFile, []byte(laptopHosts), 0o644); err != nil {
		t.Fatal(err)
	}
	holder := new(backgroundCLI)
	holder.Process = harness.Launch(t, harness.Command{
		Name: "laptop", Path: "/usr/bin/unshare", Net: c.CLINet, Stdout: &holder.out, Args: []string{"--mount", "sh", "-ec", `
			cd "$0"
			cp -rL "$(sed -n 's/.*credentials: //p' "$1" | head -n 1)" credentials
			echo "contexts: [{name: dev, servers: ['$2'], pinned: true, credentials: credentials, namespace: $3}]" >config.yaml
			chmod 600 config.yaml
			chown -R 65534 credentials config.yaml
			mount -t tmpfs -o mode=755 tmpfs /run
			mount -t tmpfs tmpfs /dev/net
			mkdir /run/etc /run/work
			mount -t overlay -o lowerdir=/etc,upperdir=/run/etc,workdir=/run/work overlay /etc
			rm -f /etc/hosts /etc/resolv.conf
			touch /etc/hosts
			mount --bind hosts /etc/hosts
			` + nonroot.AllowSudo(65534, dir+"/trivet") + `
			echo ready
			exec sleep 1000`, dir, c.Dev.ContextFile, gateway.Addr().String(), harness.Namespace},
	})
	holder.await(t, "ready")
	c.CLINet = nil
	l.enter = []string{"nsenter", "--target", strconv.Itoa(holder.PID()), "--mount", "--net"}
	l.env = []string{
		"env", "-i", "-C", dir,
		"HOME=" + dir, "TRIVET_CONFIG=" + dir + "/config.yaml", "TRIVET_CONTEXT=dev", "PATH=" + dir + ":/usr/bin:/bin:/usr/sbin",
	}
	return l
}

// Who runs a script.
var (
	asUser = []string{"setpriv", "--reuid", "65534", "--regid", "65534", "--clear-groups"}
	asRoot = []string{}
	// inContainer takes away what a container engine does.
	inContainer = []string{"setpriv", "--bounding-set", "-net_admin,-sys_admin"}
)

func (l *laptop) args(who []string, script string) []string {
	return slices.Concat(l.enter, who, l.env, []string{"bash", "-c", script})
}

// start runs a command until the test ends.
func (l *laptop) start(t *testing.T, who []string, command string) *backgroundCLI {
	p := new(backgroundCLI)
	p.Process = harness.Launch(t, harness.Command{Name: "user", Path: "/usr/bin/env", Args: l.args(who, "exec "+command), Stdout: &p.out})
	return p
}

func (l *laptop) connect(t *testing.T, who []string, flags string) *backgroundCLI {
	t.Helper()
	p := l.start(t, who, "trivet connect --hosts "+flags)
	p.await(t, `/etc/hosts has \d+ host.*\n.*not reachable: pod addresses`)
	return p
}

// check returns an error unless the output of a script has all of want.
func (l *laptop) check(who []string, script string, want ...string) error {
	out, _ := exec.CommandContext(l.t.Context(), "env", l.args(who, script)...).CombinedOutput()
	if slices.ContainsFunc(want, func(s string) bool { return !strings.Contains(string(out), s) }) {
		return fmt.Errorf("%s printed %q, want %q", script, out, want)
	}
	return nil
}

func (l *laptop) expect(t *testing.T, script string, want ...string) {
	t.Helper()
	if err := l.check(asUser, script, want...); err != nil {
		t.Error(err)
	}
}

func (l *laptop) await(t *testing.T, script string, want ...string) {
	t.Helper()
	wait.For(t, waitTimeout, script, func() error { return l.check(asUser, script, want...) })
}

// checkClean returns an error unless the laptop is as it was.
func (l *laptop) checkClean() error {
	if data, err := os.ReadFile(l.hostsFile); string(data) != laptopHosts {
		return fmt.Errorf("the hosts file has become %q, %v", data, err)
	}
	return l.check(asRoot, "echo [$(nft list tables; find /run -name '*.session')]", "[]")
}

// findHelpers returns the IDs of the laptop's elevated processes.
func (l *laptop) findHelpers() (pids []int) {
	paths, _ := filepath.Glob("/proc/*/cmdline")
	for _, path := range paths {
		if args, _ := os.ReadFile(path); strings.HasPrefix(string(args), filepath.Dir(l.hostsFile)+"/trivet\x00hosts-helper\x00") {
			pid, _ := strconv.Atoi(filepath.Base(filepath.Dir(path)))
			pids = append(pids, pid)
		}
	}
	return pids
}

// TestHosts covers "trivet connect --hosts", and "trivet run" without namespaces.
func TestHosts(t *testing.T) {
	t.Parallel()
	c := harness.Start(t)
	c.Nginx.WriteFile(t, "name", []byte("web"))
	db := netnstest.New(t)
	_, end := netnstest.Connect(t, c.Pod, db)
	harness.StartNginx(t, db, t.TempDir(), harness.App, netip.AddrPortFrom(end.V4, 80)).WriteFile(t, "name", []byte("db"))
	udpPort := startPodUDPEcho(t, c)
	describe := func(names ...string) (workloads []byte) {
		for _, name := range names {
			namespace, name, _ := strings.Cut(name, "/")
			pod := fmt.Sprintf("netns: %s, ip: %s, containers: [{name: app, ports: [{port: 80}]}]", db.Path, end.V4)
			if name == "echo" {
				pod = fmt.Sprintf("netns: %s, ip: %s, containers: [{name: app, ports: [{port: %d, protocol: UDP}]}]", c.Pod.Path, c.V4.Addr().Addr(), udpPort)
			}
			workloads = fmt.Appendf(workloads, "{namespace: %s, name: %s, pods: [{name: %[2]s-0, %s}]},", namespace, name, pod)
		}
		return fmt.Appendf(nil, "workloads: [%s]", workloads)
	}
	own := harness.Namespace + "/"
	workloads := []string{"data/db", "data/web", "com/github", own + "localhost", own + "printer", own + "echo"}
	node := c.AddNode(t, "node-2", describe(workloads...))
	wait.Until(t, "the workloads are listed", func() bool { return strings.Contains(c.MustRun(t, "list", "-A").Out, "data") })
	l := newLaptop(t, c)
	const fetch = "curl -fsS web:8080/name db.data/name"
	run := func(name string, f func(t *testing.T)) {
		t.Run(name, f)
		wait.For(t, waitTimeout, "nothing is left after "+name, l.checkClean)
	}

	run("names", func(t *testing.T) {
		p := l.connect(t, asUser, "web")
		l.expect(t, fetch+" db.data.svc/name db.data.svc.cluster.local/name", "webdbdbdb")
		l.expect(t, fmt.Sprintf("exec 3<>/dev/udp/echo/%d; printf @ >&3; timeout 30 head -c1 <&3", udpPort), "@")
		l.expect(t, "echo $(getent hosts github.com db printer; getent ahostsv4 localhost | head -n 1)", "10.9.9.9 printer 127.0.0.1 STREAM localhost\n")
		p.await(t, `left alone: localhost, github.com`)
		p.await(t, `already has these names.*: printer\n`)

		change := func(names ...string) {
			if err := os.WriteFile(c.Dev.Path("node-2-workloads.yaml"), describe(names...), 0o600); err != nil {
				t.Fatal(err)
			}
			_ = node.Signal(syscall.SIGHUP)
		}
		change(append(workloads, own+"new")...)
		l.await(t, "curl -fsS new/name", "db")
		change(workloads...)
		l.await(t, "getent hosts new || echo gone", "gone")

		if err := l.check(asRoot, "nft flush ruleset; echo -n $'"+laptopHosts+"' >/etc/hosts"); err != nil {
			t.Fatal(err)
		}
		l.await(t, fetch, "webdb")
	})
	run("local servers", func(t *testing.T) {
		const both = "curl -fsS web:8080/name localhost:8080/hosts"
		before := l.start(t, asUser, "python3 -m http.server 8080")
		l.await(t, "curl -fsS localhost:8080/hosts", "printer")
		l.connect(t, asUser, "web")
		l.expect(t, both, "web\ufeff")
		_ = before.Kill()
		after := l.start(t, asUser, `node -e 'http.createServer((q, r) => r.end("node")).listen(8080, () => console.log("listening"))'`)
		after.await(t, "listening")
		l.expect(t, both, "webnode")
	})
	run("several sessions", func(t *testing.T) {
		first := l.connect(t, asUser, "web")
		same := l.connect(t, asUser, "web")
		l.connect(t, asUser, "-n data db").await(t, `another session has these names.*: web\n`)
		l.expect(t, "curl -fsS web:8080/name db/name web.data/name", "webdbdb")
		// A command in namespaces sees only its own session's names.
		if err := l.check(asRoot, "mknod -m 666 /dev/net/tun c 10 200"); err != nil {
			t.Fatal(err)
		}
		l.expect(t, `trivet run -n data db --network namespace -- sh -c 'curl -fsS web/name; getent hosts echo || echo " only"' 2>/dev/null`, "db only")
		_ = l.check(asRoot, "rm /dev/net/tun")
		_ = first.Stop()
		l.expect(t, fetch, "webdb")
		_ = same.Kill()
		l.await(t, "curl -fsS web/name", "db")
	})
	run("power loss", func(t *testing.T) {
		p := l.connect(t, asUser, "web")
		for _, pid := range l.findHelpers() {
			_ = syscall.Kill(pid, syscall.SIGKILL)
		}
		p.wantExit(t, 1, "may still be in /etc/hosts")
		if l.checkClean() == nil {
			t.Error("the killed helper has left nothing")
		}
		l.expect(t, "trivet run web -- echo done", "done")
	})
	run("run", func(t *testing.T) {
		l.expect(t, "trivet run web -- "+fetch, "webdb", "using the hosts file", "--device /dev/net/tun --security-opt seccomp=unconfined", "not reachable")
		l.expect(t, "trivet run web --also-proxy github.com:80 -- curl -fsS github.com/name -w .", "db.")
		l.expect(t, "HTTPS_PROXY=echo:3128 NO_PROXY='*' trivet run web -- getent hosts echo || echo kept", "left alone: echo,", "kept")
		// Another program's connection does not hold up the session's end.
		l.expect(t, `trivet run web -- sh -c 'touch up; until [ -e held ]; do sleep 0.1; done' &
			until [ -e up ]; do sleep 0.1; done; exec 3</dev/tcp/web/8080; touch held; wait $!; echo exit $?`, "exit 0")
	})
	run("detached", func(t *testing.T) {
		_ = l.check(asRoot, "rm "+nonroot.SudoLog)
		const detach = "trivet run web -p 8080:" + harness.PortName + " --all --detach; "
		l.expect(t, detach+detach+"trivet exec -- curl -fsS db.data/name; echo .; trivet stop", "already running", "db.\n", "stopped")
		if err := l.check(asRoot, "grep -c COMMAND= "+nonroot.SudoLog, "1\n"); err != nil {
			t.Error(err)
		}
	})
	run("without nftables", func(t *testing.T) {
		user := slices.Concat(inContainer, asUser)
		first := l.connect(t, user, "web")
		first.await(t, "--cap-add NET_ADMIN")
		second := l.connect(t, user, "web")
		l.expect(t, fetch, "webdb")
		_ = first.Stop()
		l.await(t, fetch, "webdb")
		if strings.Contains(second.Stderr(), "gets the connections") {
			t.Errorf("the second session took the first for a local server:\n%s", second.Stderr())
		}
		_ = second.Stop()
		l.start(t, asUser, "python3 -m http.server 8081")
		l.await(t, "curl -fsS localhost:8081/hosts", "printer")
		if err := l.check(user, "trivet run web --also-proxy web:8081 -- true", "gets the connections for: web.default.svc:8081"); err != nil {
			t.Error(err)
		}
		server := `python3 -c 'import socket; socket.create_server(("", 8080)); print("bound")'`
		if err := l.check(user, "trivet run web -p 8080:"+harness.PortName+" --all -- "+server, "bound", "gets the connections for: web."); err != nil {
			t.Error(err)
		}
	})
	run("no permission", func(t *testing.T) {
		l.expect(t, "cp trivet other; SUDO_ASKPASS=/bin/false ./other run web -- touch started || ls started",
			"sudo has failed", "seccomp=unconfined", "--docker", "--network proxy", "ls: cannot access")
		l.expect(t, "echo 'also-proxy: github.com:80' >project.yaml; trivet run web --project project.yaml -- true", "need your trust")
		l.expect(t, "PATH=/none ./trivet connect --hosts", "sudo is not installed", "omit --hosts")
	})
	run("grant", func(t *testing.T) {
		p := l.connect(t, asUser, "web")
		c.MustRun(t, "admin", "policy", "set", "dev", "--namespaces", harness.Namespace, "--allow", "connect")
		l.await(t, "grep -c data /etc/hosts; curl -fsS web:8080/name", "0\nweb")
		c.MustRun(t, "admin", "policy", "set", "dev", "--namespaces", "data", "--allow", "connect")
		wait.Until(t, "the session has ended", func() bool { return !p.Running() })
	})
}
