//go:build e2e

package system

import (
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"trivet/internal/output/render"
	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
	"trivet/test/kit/netnstest"
	"trivet/test/kit/wait"
)

// bindPodIP is a Python program that fails unless the command has the pod's address.
const bindPodIP = `import os, socket; socket.create_server((os.environ["POD_IP"], 0))`

// sidecarProgram answers HTTP with its second argument on a port of 127.0.0.1, and UDP on 8125.
const sidecarProgram = `import socket, sys, threading
name, udp = sys.argv[2].encode(), socket.socket(type=socket.SOCK_DGRAM)
udp.bind(("127.0.0.1", 8125))
def echo():
    while True: udp.sendto(*udp.recvfrom(9))
threading.Thread(target=echo).start()
tcp = socket.create_server(("127.0.0.1", int(sys.argv[1])))
print("ready", file=sys.stderr, flush=True)
while True:
    with tcp.accept()[0] as c: c.recv(4096); c.sendall(b"HTTP/1.0 200 OK\r\n\r\n" + name)`

// A deployment is the workload api. Its one pod keeps its name, as in a StatefulSet, and has a
// sidecar that declares no port.
type deployment struct {
	cluster *harness.Cluster
	port    int
	volume  string
	ip      string
}

func startDeployment(t *testing.T, c *harness.Cluster) *deployment {
	needs.Programs(t, "/usr/bin/python3")
	d := &deployment{cluster: c, port: harness.FreePort(t), volume: t.TempDir()}
	c.AddNode(t, "node-api", d.startPod(t, "r1"))
	wait.Until(t, "the workload is usable", func() bool {
		return c.Trivet(t, harness.ClientContext, "run", "api", "--", "true").Code == 0
	})
	return d
}

// startPod returns the node's workloads.
func (d *deployment) startPod(t *testing.T, release string) []byte {
	pod := netnstest.New(t)
	_, end := netnstest.Connect(t, netnstest.New(t), pod)
	d.ip = end.V4.String()
	sidecar := harness.Launch(t, harness.Command{
		Name: "sidecar", Path: "/usr/bin/python3", Args: []string{"-c", sidecarProgram, fmt.Sprint(d.port), "sidecar of " + release}, Net: pod,
	})
	app := harness.Launch(t, harness.Command{Name: "app", Path: "/bin/sleep", Args: []string{"1000"}, Net: pod})
	wait.Until(t, "the sidecar listens", func() bool { return strings.Contains(sidecar.Stderr(), "ready") })
	if err := os.WriteFile(d.volume+"/release", []byte(release), 0o644); err != nil {
		t.Fatal(err)
	}
	return fmt.Appendf(nil, `workloads: [{namespace: %s, name: api, pods: [{name: api-0, uid: %s, netns: %s, ip: %s, containers: [
  {name: app, pid: %d, env: {RELEASE: %[2]s, POD_IP: %[4]s, NODE_ENV: production}, volumes: [%[6]q]}, {name: db, pid: %d}]}]}]`,
		harness.Namespace, release, pod.Path, d.ip, app.PID(), d.volume, sidecar.PID())
}

func (d *deployment) deploy(t *testing.T, release string) {
	if err := os.WriteFile(filepath.Join(d.cluster.Dir, "node-api-workloads.yaml"), d.startPod(t, release), 0o600); err != nil {
		t.Fatal(err)
	}
}

func serveText(t *testing.T, port int, text string) {
	ln, err := net.Listen("tcp", fmt.Sprint("127.0.0.1:", port))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = ln.Close() })
	go func() {
		_ = http.Serve(ln, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, text) }))
	}()
}

// TestSessionLastsADay covers a deployment, a second session, sidecars and NODE_ENV.
func TestSessionLastsADay(t *testing.T) {
	t.Parallel()
	c := harness.Start(t)
	c.CLIEnv = []string{"http_proxy=", "HTTP_PROXY="}
	api, home := startDeployment(t, c), t.TempDir()
	// shell runs a script in a directory below home.
	shell := func(dir, script string) string {
		cmd := exec.Command("bash", "-c", `trivet() { "$BIN" "$@"; }; mkdir -p $0; cd $0; `+script, filepath.Join(home, dir))
		cmd.Env = append(append(os.Environ(), c.Env(harness.ClientContext)...), "BIN="+harness.Binary(t))
		out, _ := cmd.CombinedOutput() // errors are in the output
		return string(out)
	}
	expect := func(t *testing.T, dir, script string, want ...string) string {
		t.Helper()
		out := shell(dir, script)
		for _, text := range want {
			if !strings.Contains(out, text) {
				t.Errorf("%s: want %q in:\n%s", script, text, out)
			}
		}
		return out
	}
	t.Cleanup(func() { shell("", "trivet stop --all") })
	fetch := fmt.Sprint("curl -fsS --noproxy localhost localhost:", api.port)

	t.Run("sidecars", func(t *testing.T) {
		expect(t, "", "trivet run api --network proxy -- "+fetch, "sidecar of r1")
		other := harness.FreePort(t)
		serveText(t, api.port, "laptop's database")
		serveText(t, other, "laptop's cache")
		out := expect(t, "",
			fmt.Sprintf("trivet run api -- bash -c '%s 127.0.0.1:%d; exec 3<>/dev/udp/127.0.0.1/8125; printf ! >&3; head -c1 <&3'", fetch, other),
			"sidecar of r1laptop's cache!", "8125/UDP (db)", fmt.Sprint(api.port, " (db)"))
		if strings.Contains(out, "does not lead") {
			t.Errorf("want no warning about ports:\n%s", out)
		}
		expect(t, "", "trivet run api --never-proxy localhost -- "+fetch, "laptop's database")
		expect(t, "", "trivet run api --network proxy -- true", fmt.Sprint("warning: localhost does not lead to the pod for port ", api.port))
	})
	t.Run("production mode", func(t *testing.T) {
		expect(t, "", `trivet run api -- sh -c 'echo "[$NODE_ENV]"'`, "[]", "add --env NODE_ENV")
		expect(t, "", `trivet run api --env NODE_ENV -- sh -c 'echo "[$NODE_ENV]"'`, "[production]")
	})
	detach := "trivet run api --detach --env-file env --volume " + api.volume
	t.Run("two sessions", func(t *testing.T) {
		expect(t, "web", "trivet run web --detach", "logs/web.jsonl", "trivet exec -- COMMAND")
		expect(t, "api", detach, "logs/api.jsonl", "trivet exec api -- COMMAND; to stop: trivet stop api")
		const release = ` -- sh -c 'echo "[$RELEASE]"'`
		expect(t, "api/src", "trivet exec"+release, "[r1]")
		expect(t, "web", "trivet exec"+release, "[]")
		expect(t, "web", "trivet exec deploy/api"+release, "[r1]")
		expect(t, "", "trivet exec -- true", "2 sessions", "trivet exec api -- COMMAND; trivet exec web -- COMMAND")
		expect(t, "", "trivet exec ls /", "trivet exec -- ls /")
	})
	api.deploy(t, "r2")
	t.Run("deployment", func(t *testing.T) {
		var out string
		wait.Until(t, "a command has the new pod's variables", func() bool {
			out = shell("api", fmt.Sprintf(`trivet exec -- sh -c 'echo $RELEASE $POD_IP $(cat %s/release) $(%s)'`, api.volume, fetch))
			return strings.Contains(out, "r2 "+api.ip)
		})
		if want := "r2 " + api.ip + " r2 sidecar of r2\n"; out != want {
			t.Errorf("got %q, want %q", out, want)
		}
		expect(t, "api", "trivet exec -- /usr/bin/python3 -c '"+bindPodIP+"' && cat env", "RELEASE=r2")
		expect(t, "api", detach, "already running, and uses pod api-0")
	})
	t.Run("stop", func(t *testing.T) {
		theirs := c.Intercept(t, harness.InterceptOptions{Name: harness.Workload, Context: harness.OtherClientContext, LocalPort: harness.StartLocal(t).Port})
		expect(t, "", "trivet stop --all", "/api stopped", "/web stopped")
		expect(t, "", "trivet stop --all", "nothing is running")
		c.Trivet(t, harness.OperatorContext, "stop", "--all")
		c.Trivet(t, harness.OperatorContext, "stop", harness.Workload).WantFailure(t, render.ExitConflict, "is using the intercept", "trivet stop "+theirs.ID)
		if r := c.MustRun(t, "stop", theirs.ID); !strings.Contains(r.Out, "removed") {
			t.Errorf("stop: %+v", r)
		}
	})
}
