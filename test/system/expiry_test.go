//go:build e2e

package system

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"strings"
	"testing"
	"time"

	"trivet/client"
	"trivet/cluster"
	"trivet/dev/launch"
	"trivet/internal/auth/pki"
	"trivet/test/kit/devtest"
	"trivet/test/kit/fault"
	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

// An agingCluster is installed as docs/guides/without-kubernetes.md says, with the root key
// offline. All of its processes and commands share a clock that the test sets.
type agingCluster struct {
	launch.Cluster
	faults    devtest.FaultFile
	servers   []*launch.Server
	addresses []string
	node      *launch.Process
}

func startAgingCluster(t *testing.T) *agingCluster {
	t.Helper()
	return startAgingClusterWith(t, "trivet")
}

// startAgingClusterWith has the command creator make the CA and the first credentials.
func startAgingClusterWith(t *testing.T, creator string) *agingCluster {
	t.Helper()
	if runtime.GOARCH != "amd64" {
		t.Skip("injecting a clock offset needs amd64")
	}
	harness.Require(t)
	c := &agingCluster{Cluster: launch.Cluster{Exe: harness.Binary(t, fault.Tag), Dir: harness.Dir(t)}}
	t.Parallel()
	c.Defaults.SetDefaults()
	c.faults = devtest.FaultFile(c.Path("faults"))
	c.setDay(t, 0)
	c.mustRun(t, creator+" admin ca init prod server/server-1 server/server-2 server/server-3 operator/olga --dir pki")
	c.mustRun(t, "mv pki/ca/root.key . && mkdir -p .config/trivet node && cp -r pki/operators/olga .config/trivet")
	c.mustRun(t, "echo 'workloads: []' > workloads.yaml")
	var peers []cluster.PeerConfig
	for i := range 3 {
		s, err := c.NewServer(launch.ServerName(i))
		requireNoError(t, err)
		s.Config.DataDir, s.Config.Credentials, s.Env = c.Path(s.Name, "data"), c.Path(s.Name, "credentials"), []string{c.faults.Variable()}
		c.mustRun(t, fmt.Sprintf("mkdir %s && cp -rT pki/servers/%[1]s %[1]s/credentials", s.Name))
		peers = append(peers, cluster.PeerConfig{Name: s.Name, Address: s.Config.Advertise})
		c.servers, c.addresses = append(c.servers, s), append(c.addresses, s.Config.Advertise)
	}
	c.node = c.NewProcess("node-1", "node", "--config", c.ConfigPath("node-1"))
	c.node.Env = []string{c.faults.Variable()}
	t.Cleanup(func() { c.stopAll(t) })
	for _, s := range c.servers {
		s.Config.Peers = peers
		requireNoError(t, s.Save())
		requireNoError(t, s.Start())
	}
	file := client.NewFile(c.Path("config.yaml"))
	file.Put(client.Context{Name: "olga", Servers: c.addresses, Credentials: c.Path(".config/trivet/olga")})
	requireNoError(t, file.Save())
	c.await(t, "trivet admin set custom/first day-0", "")
	c.startNodeWithToken(t)
	return c
}

func (c *agingCluster) setDay(t *testing.T, day int) {
	t.Helper()
	requireNoError(t, c.faults.Set(fault.Faults{ClockOffset: time.Duration(day) * 24 * time.Hour}))
}

// run runs a shell command as the operator.
func (c *agingCluster) run(t *testing.T, command string) (string, error) {
	cmd := exec.CommandContext(t.Context(), "sh", "-c", command)
	cmd.Dir = c.Dir
	cmd.Env = append(os.Environ(), c.faults.Variable(), "HOME="+c.Dir, "PATH="+filepath.Dir(c.Exe)+":"+os.Getenv("PATH"),
		"TRIVET_CONFIG="+c.Path("config.yaml"), "TRIVET_CONTEXT=olga", "NO_PROXY=*")
	out, err := cmd.CombinedOutput()
	if err != nil {
		err = fmt.Errorf("%s: %w\n%s", command, err, out)
	}
	return string(out), err
}

func (c *agingCluster) mustRun(t *testing.T, command string) string {
	t.Helper()
	out, err := c.run(t, command)
	requireNoError(t, err)
	return out
}

// wantFailure checks that command fails and prints text, and returns its output.
func (c *agingCluster) wantFailure(t *testing.T, command, text string) string {
	t.Helper()
	out, err := c.run(t, command)
	if err == nil || !strings.Contains(out, text) {
		t.Fatalf("%s: want a failure with %q:\n%s", command, text, out)
	}
	return out
}

// await repeats command until it succeeds and its output matches pattern.
func (c *agingCluster) await(t *testing.T, command, pattern string) {
	t.Helper()
	wait.For(t, 2*waitTimeout, command, func() error {
		out, err := c.run(t, command)
		if err == nil && !regexp.MustCompile(pattern).MatchString(out) {
			return fmt.Errorf("no match for %s:\n%s", pattern, out)
		}
		return err
	})
}

// awaitHealthy waits until doctor passes with a connected node, and checks the state.
func (c *agingCluster) awaitHealthy(t *testing.T) {
	t.Helper()
	c.await(t, "trivet doctor -o jsonl", "1 of 1 nodes are connected")
	c.await(t, "trivet admin get custom/first", "day-0")
}

// awaitServers waits until the running servers have a certificate for today, and are ready.
func (c *agingCluster) awaitServers(t *testing.T) {
	t.Helper()
	for _, s := range c.servers {
		if s.Running() {
			requireNoError(t, s.WaitReady(harness.Deadline(t, 2*waitTimeout)))
		}
	}
}

func (c *agingCluster) stopAll(t *testing.T) {
	t.Helper()
	requireNoError(t, c.node.Stop())
	requireNoError(t, launch.StopAll(c.servers))
}

// skipTo stops all processes, and starts the given servers on a later day.
func (c *agingCluster) skipTo(t *testing.T, day int, servers []*launch.Server) {
	t.Helper()
	c.stopAll(t)
	c.setDay(t, day)
	for _, s := range servers {
		requireNoError(t, s.Start())
	}
}

// startNodeWithToken leaves the token in the node's configuration.
func (c *agingCluster) startNodeWithToken(t *testing.T) {
	t.Helper()
	c.await(t, "trivet admin token create --role node --name node-1 > node.token", "")
	conf := c.NodeConfig("node-1", c.addresses, c.Path("workloads.yaml"))
	conf["credentials"], conf["token"] = c.Path("node", "credentials"), "@"+c.Path("node.token")
	conf["listen"], conf["admin"] = fmt.Sprint("127.0.0.1:", harness.FreePort(t)), fmt.Sprint("127.0.0.1:", harness.FreePort(t))
	requireNoError(t, c.SaveConfig("node-1", conf))
	requireNoError(t, c.node.Start())
	c.awaitHealthy(t)
}

// followHint lets the only operator back in, with the commands that the error suggests.
func (c *agingCluster) followHint(t *testing.T) {
	t.Helper()
	out := c.wantFailure(t, "trivet admin get custom/first", "expired")
	commands := regexp.MustCompile(`'(trivet admin ca init [^']*)' and '(.*)'`).FindStringSubmatch(out)
	if commands == nil {
		t.Fatalf("no command for the only operator:\n%s", out)
	}
	c.mustRun(t, commands[1]+" && "+commands[2])
}

// followRunbook runs the first steps of "The root certificate expires".
func (c *agingCluster) followRunbook(t *testing.T, steps int) {
	t.Helper()
	page, err := os.ReadFile("../../docs/guides/runbook.md")
	requireNoError(t, err)
	_, section, _ := strings.Cut(string(page), "\n## The root certificate expires\n")
	blocks := regexp.MustCompile("(?s)```console\n(.*?)```").FindAllStringSubmatch(section, steps)
	c.mustRun(t, "cp root.key pki/ca")
	for _, block := range blocks {
		if !strings.Contains(block[1], "trivet-server") {
			c.runBlock(t, block[1], c.node)
			continue
		}
		for _, s := range c.servers {
			c.runBlock(t, strings.ReplaceAll(block[1], "server-1", s.Name), s.Process)
		}
	}
	c.mustRun(t, "rm pki/ca/root.key")
}

// runBlock runs the commands of a code block on the machine of daemon.
func (c *agingCluster) runBlock(t *testing.T, block string, daemon *launch.Process) {
	t.Helper()
	adapt := strings.NewReplacer("sudo ", "", "trivet: ", "root: ", "/var/lib/trivet-server", daemon.Name, "/var/lib/trivet-node", "node")
	for _, line := range regexp.MustCompile(`\$ (.*)`).FindAllStringSubmatch(block, -1) {
		verb, isSystemctl := strings.CutPrefix(line[1], "sudo systemctl ")
		if !isSystemctl {
			c.mustRun(t, adapt.Replace(line[1]))
			continue
		}
		if !strings.HasPrefix(verb, "start") {
			requireNoError(t, daemon.Stop())
		}
		if !strings.HasPrefix(verb, "stop") {
			requireNoError(t, daemon.Start())
		}
	}
}

func awaitLog(t *testing.T, p *launch.Process, from int64, text string) {
	t.Helper()
	wait.For(t, 2*waitTimeout, p.Name+" logs "+text, func() error {
		if log, _ := p.LogSince(from); !strings.Contains(log, text) {
			return fmt.Errorf("it does not:\n%s", p.LogTail())
		}
		return nil
	})
}

func TestTimeAway(t *testing.T) {
	c := startAgingCluster(t)
	for name, role := range map[string]string{"alice": "client", "mallory": "client", "vera": "viewer", "otto": "operator", "dora": "debug"} {
		c.mustRun(t, fmt.Sprintf("trivet admin token create --role %s --name %s | trivet login --token - --context %[2]s --server %s",
			role, name, c.addresses[0]))
	}
	c.mustRun(t, "trivet admin identity deny client/mallory --reason stolen")
	wantUsers := func() {
		t.Helper()
		for _, name := range []string{"alice", "vera", "otto"} {
			c.await(t, "trivet status --context "+name, "")
		}
	}

	t.Log("everything is off for 30 days, and the node starts well before the servers")
	c.skipTo(t, 30, nil)
	mark := c.node.LogSize()
	requireNoError(t, c.node.Start())
	awaitLog(t, c.node, mark, "retrying")
	for _, s := range c.servers {
		requireNoError(t, s.Start())
	}
	c.awaitHealthy(t)
	wantUsers()
	c.wantFailure(t, "trivet status --context mallory", "stolen")
	c.wantFailure(t, "trivet status --context dora", "token create --role debug --name dora")

	t.Log("the machines are suspended, and the operator works on the last day of the first certificate")
	for _, day := range []int{59, 89, 93, 123} {
		c.setDay(t, day)
		wait.Until(t, "the node renews its certificate", func() bool {
			creds, err := pki.LoadCredentials(c.Path("node", "credentials"))
			return err == nil && creds.ValidAt(time.Now().UTC().AddDate(0, 0, day)) == nil
		})
		c.awaitHealthy(t)
		wantUsers()
	}

	t.Log("a server is off from before a rotation until day 800, and nobody works")
	requireNoError(t, c.servers[2].Stop())
	c.await(t, "cp root.key pki/ca && trivet admin ca rotate --dir pki && rm pki/ca/root.key", "")
	c.skipTo(t, 800, c.servers)
	c.awaitServers(t)
	c.followHint(t)
	c.wantFailure(t, "trivet status --context alice", "token create --role client --name alice")
	c.wantFailure(t, "trivet node --config node-1.yaml", "token create --role node --name node-1")
	c.startNodeWithToken(t)

	t.Log("a server is off while its issuing CA is retired")
	last := c.servers[2]
	requireNoError(t, last.Stop())
	c.await(t, "trivet admin server remove server-3", "")
	c.await(t, "cp root.key pki/ca && trivet admin ca rotate --dir pki --retire --force --server "+c.addresses[0], "")
	mark = last.LogSize()
	requireNoError(t, last.Start())
	awaitLog(t, last.Process, mark, "token create --role server --name server-3")
}

func TestRootExpires(t *testing.T) {
	const rootDays = 3650
	c := startAgingCluster(t)

	t.Log("the root is renewed in its last days, while the node is off until after them")
	c.skipTo(t, rootDays-10, c.servers)
	c.awaitServers(t)
	c.followHint(t)
	c.await(t, "trivet doctor -o jsonl; true", formatFinding("cluster", "root", "critical"))
	c.await(t, "trivet admin token create --role node --name node-1 > node.token", "")
	requireNoError(t, c.node.Start())
	c.await(t, "trivet doctor -o jsonl; true", "1 of 1 nodes are connected")
	requireNoError(t, c.node.Stop())
	c.followRunbook(t, 3)
	c.skipTo(t, rootDays+20, c.servers)
	requireNoError(t, c.node.Start())
	c.awaitHealthy(t)
	c.mustRun(t, "trivet admin set custom/last written")

	t.Log("everything has expired, and only the data directories and the CA's files are left")
	c.skipTo(t, 2*rootDays+100, c.servers)
	c.wantFailure(t, "trivet admin get custom/first", "The root certificate expires")
	c.stopAll(t) // a running server keeps trying to renew, and writes to its credentials
	c.mustRun(t, "rm -r server-*/credentials pki/servers")
	c.followRunbook(t, 4)
	c.awaitHealthy(t)
	c.await(t, "trivet admin get custom/last", "written")
	c.mustRun(t, "trivet admin snapshot save last.snap")
}
