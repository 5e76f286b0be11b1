//go:build e2e

package system

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"trivet/client"
	"trivet/cluster/backup"
	"trivet/cluster/blobs"
	"trivet/dev/devenv"
	"trivet/dev/launch"
	"trivet/internal/auth/provision"
	"trivet/internal/auth/seal"
	"trivet/internal/config/settings"
	"trivet/internal/module/modbundle"
	"trivet/test/kit/devtest"
	"trivet/test/kit/disktest"
	"trivet/test/kit/fault"
	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

const (
	oneDay  = 24 * time.Hour
	lastDay = 400
	// Everything is switched off after the work of holidayStart, and on again on holidayEnd.
	holidayStart, holidayEnd = 200, 231

	// chartVolume is the chart's default size of a server's volume.
	chartVolume = 2 << 30
	// keptVersions is the version that runs and those to which it can roll back.
	keptVersions = 6
	// filledAfter is the number of working days after which each backup has all the kept versions.
	filledAfter = keptVersions + backup.DefaultRetain
	// maxGrowth is what a disk may gain after that. The Raft log takes more than a year to reach its bound.
	maxGrowth = 16 << 20

	yearModule = "daily"
	// morningTimeout bounds the wait for what the daemons would have done overnight, had the night not been a jump.
	morningTimeout = 90 * time.Second
)

// listWorkingDays returns every weekday outside the holiday. Day 0 is a Monday. CI gets only a few of them: around
// the days on which the first certificates expire, and otherwise as far apart as an absence may last.
func listWorkingDays() []int {
	var all []int
	for day := range lastDay + 1 {
		if day%7 < 5 && (day <= holidayStart || day >= holidayEnd) {
			all = append(all, day)
		}
	}
	return needs.Scale([]int{0, 30, 60, 88, 91, 120, 148, 175, holidayStart, holidayEnd, 260, 290, 319, 347, 364, 367, 385, lastDay}, all)
}

// TestYear lets a cluster live through 400 days, by moving the clocks of all its processes and users. People work
// with it, and nobody repairs anything.
func TestYear(t *testing.T) {
	if runtime.GOARCH != "amd64" {
		t.Skip("injecting a clock offset needs amd64")
	}
	harness.Require(t, harness.NGINX)
	needs.Programs(t, "clang")
	exe := harness.Binary(t, fault.Tag)
	module := buildGoModule(t, exe)
	for name, serversHoldRoot := range map[string]bool{"root key offline": false, "root key on servers": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			y := startYear(t, exe, serversHoldRoot)
			y.module = module
			y.live(t)
			y.wantDisksLevel(t)
			y.wantNodesForgotten(t)
			y.restoreLastBackup(t)
		})
	}
}

// buildGoModule builds the template of a module in Go. Its program is attached to a rare event instead of every
// system call, because the machine is busy.
func buildGoModule(t *testing.T, exe string) *modbundle.Bundle {
	t.Helper()
	dir := t.TempDir()
	run := func(args ...string) {
		cmd := exec.Command(exe, args...)
		cmd.Dir = dir
		if out, err := cmd.CombinedOutput(); err != nil {
			t.Fatalf("%s: %v\n%s", cmd, err, out)
		}
	}
	run("module", "init", yearModule, "--wasm=go")
	path := filepath.Join(dir, yearModule, "program.bpf.c")
	source, err := os.ReadFile(path)
	requireNoError(t, err)
	declarations, _, _ := strings.Cut(string(source), "SEC(")
	requireNoError(t, os.WriteFile(path, []byte(declarations+`SEC("tp_btf/sched_process_exec")
int BPF_PROG(on_daily_exec)
{
	struct event *e = trivet_begin(&events, sizeof(*e));

	if (!e)
		return 0;
	e->time = bpf_ktime_get_ns();
	e->cgroup = bpf_get_current_cgroup_id();
	e->pid = bpf_get_current_pid_tgid() >> 32;
	bpf_get_current_comm(e->path, sizeof(e->command));
	trivet_end(&events, e);
	return 0;
}

char LICENSE[] SEC("license") = "GPL";
`), 0o600))
	run("module", "build", "./"+yearModule, "--file", "bundle")
	raw, err := os.ReadFile(filepath.Join(dir, "bundle"))
	requireNoError(t, err)
	bundle, err := modbundle.Open(raw)
	requireNoError(t, err)
	return bundle
}

// A year is a cluster whose date the test sets. The test's own clock stays behind, so it can reach the cluster only through the CLI.
type year struct {
	*harness.Cluster
	clock devtest.FaultFile
	day   int
	// volumes has the servers' data directories. rootKeys, if not nil, is what the chart's Secret puts there.
	volumes  []string
	rootKeys []byte

	module *modbundle.Bundle
	local  *harness.Nginx
	// visitors are the nodes that joined on the last working day. drained has the day on which each former one was drained.
	visitors []*harness.Process
	drained  map[string]int
	// usage has the bytes on each volume, without the bundles, and then those in the node's directory, for each working day.
	usage [][]int64
}

// startYear installs a cluster as docs/guides/without-kubernetes.md says.
func startYear(t *testing.T, exe string, serversHoldRoot bool) *year {
	t.Helper()
	dir := harness.Dir(t)
	env := &devenv.Env{Cluster: launch.Cluster{Exe: exe, Dir: dir}, ContextFile: filepath.Join(dir, "config.yaml")}
	env.Defaults.Modules.AllowUnsigned = true
	y := &year{clock: devtest.FaultsOf(&env.Cluster, "all"), drained: make(map[string]int), local: harness.StartLocal(t)}
	y.Cluster = &harness.Cluster{
		Dir: dir, Dev: env, Modules: true, NodeBinary: exe, CLIBinary: exe,
		NodeEnv: []string{y.clock.Variable()}, CLIEnv: []string{y.clock.Variable(), "XDG_STATE_HOME=" + env.Path("laptop")},
	}
	y.MustRun(t, "admin", "ca", "init", launch.ClusterName, "--dir", dir,
		"server/server-1", "server/server-2", "server/server-3", "node/"+harness.NodeName, "operator/olga")
	_, err := env.NewServers(3, func(_ int, s *launch.Server) error {
		s.Config.DataDir, s.Env = disktest.Mount(t, chartVolume), y.NodeEnv
		y.volumes = append(y.volumes, s.Config.DataDir)
		env.Servers, env.Addresses = append(env.Servers, s.Process), append(env.Addresses, s.Config.Advertise)
		return nil
	})
	requireNoError(t, err)
	t.Cleanup(func() { requireNoError(t, env.Close()) })
	if serversHoldRoot {
		secret := make(map[string][]byte)
		for _, name := range []string{"root.crt", "root.key", seal.FileName} {
			secret[name], err = os.ReadFile(env.Path(provision.CADir, name))
			requireNoError(t, err)
		}
		y.rootKeys, _ = json.Marshal(secret) // bytes always encode
	}
	requireNoError(t, os.RemoveAll(env.Path(provision.CADir)))
	y.startEmptyServers(t)

	requireNoError(t, client.NewFile(env.ContextFile).Save())
	y.AddContext(t, harness.OperatorContext, y.CredentialsDir(provision.OperatorDir, "olga"))
	y.MustRun(t, "admin", "policy", "set", "all", "--identities", "spiffe://dev/*/*", "--allow", "steal,connect,env")
	y.logIn(t)
	// This hour passes on a timer, which the date does not move.
	y.MustRun(t, "admin", "set", settings.KeyNodeExpiry, "1s")
	y.StartAppAndNode(t)
	return y
}

func (y *year) createToken(t *testing.T, role, name string) string {
	t.Helper()
	return strings.TrimSpace(y.MustRun(t, "admin", "token", "create", "--role", role, "--name", name).Out)
}

func (y *year) startEmptyServers(t *testing.T) {
	t.Helper()
	for _, volume := range y.volumes {
		entries, err := os.ReadDir(volume)
		requireNoError(t, err)
		for _, entry := range entries {
			requireNoError(t, os.RemoveAll(filepath.Join(volume, entry.Name())))
		}
		if y.rootKeys != nil {
			requireNoError(t, os.WriteFile(filepath.Join(volume, "ca.json"), y.rootKeys, 0o600))
		}
	}
	y.startServers(t)
}

func (y *year) startServers(t *testing.T) {
	t.Helper()
	for _, s := range y.Dev.Servers {
		requireNoError(t, s.Start())
	}
	requireNoError(t, y.Dev.WaitAllReady(harness.Deadline(t, morningTimeout)))
}

func (y *year) setDay(t *testing.T, day int) {
	t.Helper()
	y.day = day
	requireNoError(t, y.clock.Set(fault.Faults{ClockOffset: time.Duration(day) * oneDay}))
}

// live goes through the working days.
func (y *year) live(t *testing.T) {
	t.Helper()
	defer func() { t.Logf("lived until day %d", y.day) }()
	visitEvery := needs.Scale(9, 20) // working days
	for i, day := range listWorkingDays() {
		y.setDay(t, day)
		if day == holidayEnd {
			y.startServers(t)
			y.StartNode(t, 0)
		}
		y.awaitHealth(t)
		y.intercept(t)
		y.deploy(t)
		if i%visitEvery == 1 {
			y.addVisitors(t)
		} else if y.visitors != nil {
			y.loseVisitors(t)
		}
		y.awaitBackups(t)
		y.measureDisks(t)
		if day == holidayStart {
			requireNoError(t, y.Node.Stop())
			requireNoError(t, launch.StopAll(y.Dev.Servers))
		}
	}
}

// awaitHealth waits until doctor passes, and finds the node with the application connected.
func (y *year) awaitHealth(t *testing.T) {
	t.Helper()
	wait.For(t, morningTimeout, "doctor passes", func() error {
		r := y.Trivet(t, harness.OperatorContext, "doctor", "-o", "jsonl")
		if r.Code != 0 || strings.Contains(r.Out, `"check":"clock","level":"warning"`) {
			return fmt.Errorf("exit %d:\n%s%s", r.Code, r.Out, r.Err)
		}
		if !y.listNodes(t)[harness.NodeName] {
			return fmt.Errorf("%s is not connected", harness.NodeName)
		}
		return nil
	})
}

// listNodes returns whether each node is connected.
func (y *year) listNodes(t *testing.T) map[string]bool {
	t.Helper()
	list := harness.JSON[struct {
		Items []struct {
			Name      string
			Connected bool
		}
	}](t, y.MustRun(t, "admin", "node", "list", "-o", "json"))
	connected := make(map[string]bool)
	for _, node := range list.Items {
		connected[node.Name] = node.Connected
	}
	return connected
}

func (y *year) logIn(t *testing.T) {
	t.Helper()
	y.MustRun(t, "login", "--token", y.createToken(t, "client", "dana"), "--name", "dana", "--server", y.Dev.Addresses[0], "--context", "dana")
}

func (y *year) intercept(t *testing.T) {
	t.Helper()
	i := y.Intercept(t, harness.InterceptOptions{
		Name: "work", Context: "dana", LocalPort: y.local.Port, Attach: -1, Args: []string{"--namespace", harness.Namespace},
	})
	wantBackend(t, y.Cluster, harness.Local)
	i.Interrupt(t)
	awaitReleased(t, y.Cluster)
}

// deploy rolls out the day's version. Only the manifest differs, so the node compiles the guest once, but the servers
// store each bundle whole. The pre-flight check would double the work, so only Mondays have it.
func (y *year) deploy(t *testing.T) {
	t.Helper()
	bundle := *y.module
	bundle.Source = []byte(strings.Replace(string(bundle.Source), "0.1.0", fmt.Sprintf("1.%d.0", y.day), 1))
	raw, err := bundle.Pack()
	requireNoError(t, err)
	path := y.Dev.Path(yearModule + ".trivet")
	requireNoError(t, os.WriteFile(path, raw, 0o600))
	// The jump may have ended the connection of the node's modules process, which doctor notices only after some seconds.
	wait.For(t, morningTimeout, "the node takes the module", func() error {
		r := y.Trivet(t, harness.OperatorContext, "module", "deploy", path, "--bake", "0", fmt.Sprint("--skip-preflight=", y.day%7 != 0))
		if strings.Contains(r.Err, "is absent") {
			t.Logf("day %d: %s", y.day, r.Err)
			return errors.New(r.Err)
		}
		if r.Code != 0 {
			t.Fatalf("deploy: exit %d\n%s%s", r.Code, r.Out, r.Err)
		}
		return nil
	})
}

// addVisitors lets two nodes join with tokens.
func (y *year) addVisitors(t *testing.T) {
	t.Helper()
	workloads := y.Dev.Path("no-workloads.yaml")
	requireNoError(t, os.WriteFile(workloads, []byte("workloads: []\n"), 0o600))
	for _, fate := range []string{"drains", "vanishes"} {
		name := fmt.Sprint(fate, "-", y.day)
		conf := y.Dev.NodeConfig(name, y.Dev.Addresses, workloads)
		admin := fmt.Sprint("127.0.0.1:", harness.FreePort(t))
		conf["token"], conf["listen"], conf["admin"] = y.createToken(t, "node", name), "", admin
		requireNoError(t, y.Dev.SaveConfig(name, conf))
		args := []string{"node", "--config", y.Dev.ConfigPath(name)}
		node := harness.Launch(t, harness.Command{Name: name, Path: y.NodeBinary, Args: args, Env: y.NodeEnv})
		node.AdminAddr = admin
		requireNoError(t, node.WaitReady(harness.Deadline(t, morningTimeout)))
		y.visitors = append(y.visitors, node)
	}
}

// loseVisitors ends both nodes for good, and deletes neither.
func (y *year) loseVisitors(t *testing.T) {
	t.Helper()
	drains, vanishes := y.visitors[0], y.visitors[1]
	wait.For(t, morningTimeout, "the new nodes are connected", func() error {
		if nodes := y.listNodes(t); !nodes[drains.Name] || !nodes[vanishes.Name] {
			return fmt.Errorf("nodes: %v", nodes)
		}
		return nil
	})
	requireNoError(t, vanishes.Kill())
	y.MustRun(t, "admin", "node", "drain", drains.Name)
	requireNoError(t, drains.Stop())
	y.visitors, y.drained[drains.Name] = nil, y.day
}

// awaitBackups waits until every server has a complete backup of today, and returns the path of one.
func (y *year) awaitBackups(t *testing.T) (path string) {
	t.Helper()
	yesterday := time.Now().Add(time.Duration(y.day)*oneDay - oneDay/2)
	for _, volume := range y.volumes {
		wait.For(t, morningTimeout, "the day's backup is saved", func() error {
			files, err := backup.List(filepath.Join(volume, "backups"))
			i := slices.IndexFunc(files, func(f backup.File) bool { return f.Complete && f.CreatedAt.After(yesterday) })
			if i < 0 {
				return fmt.Errorf("backups: %v, %w", files, err)
			}
			path = files[i].Path
			return nil
		})
	}
	return path
}

// listFiles returns the files under dir. The daemons may remove some meanwhile.
func listFiles(dir string) (files []fs.FileInfo, bytes int64) {
	_ = filepath.Walk(dir, func(_ string, info fs.FileInfo, err error) error {
		if err == nil && info.Mode().IsRegular() {
			files, bytes = append(files, info), bytes+info.Size()
		}
		return nil
	})
	return files, bytes
}

func (y *year) measureDisks(t *testing.T) {
	t.Helper()
	var usage []int64
	for _, volume := range y.volumes {
		used := int64(disktest.Used(t, volume))
		if used > chartVolume/4 {
			t.Fatalf("a server uses %d MiB, want at most a quarter of its volume", used>>20)
		}
		// An unused bundle stays for some seconds, which are many days here.
		_, bundles := listFiles(filepath.Join(volume, "bundles"))
		usage = append(usage, used-bundles)
	}
	_, node := listFiles(y.Dev.Path(harness.NodeName))
	y.usage = append(y.usage, append(usage, node))
}

func (y *year) wantDisksLevel(t *testing.T) {
	t.Helper()
	filled, last := y.usage[filledAfter], y.usage[len(y.usage)-1]
	for i, name := range []string{"server-1", "server-2", "server-3", harness.NodeName} {
		t.Logf("%s: %d MiB after %d working days, %d MiB after %d", name, filled[i]>>20, filledAfter+1, last[i]>>20, len(y.usage))
		if last[i] > filled[i]+maxGrowth {
			t.Errorf("the disk of %s keeps filling", name)
		}
	}
	for _, volume := range y.volumes {
		wait.For(t, morningTimeout, "old bundles are deleted", func() error {
			files, _ := listFiles(filepath.Join(volume, "bundles"))
			slices.SortFunc(files, func(a, b fs.FileInfo) int { return b.ModTime().Compare(a.ModTime()) })
			if len(files) > keptVersions && time.Since(files[len(files)-1].ModTime()) > blobs.Grace {
				return fmt.Errorf("%d bundles, want %d", len(files), keptVersions)
			}
			return nil
		})
	}
}

func (y *year) wantNodesForgotten(t *testing.T) {
	t.Helper()
	wait.For(t, morningTimeout, "the nodes that are gone are deleted", func() error {
		nodes := y.listNodes(t)
		for name := range nodes {
			day, wasDrained := y.drained[name]
			isRecent := wasDrained && time.Duration(y.day-day)*oneDay <= settings.DrainedNodeExpiry
			if name != harness.NodeName && !isRecent {
				return fmt.Errorf("nodes: %v", nodes)
			}
		}
		return nil
	})
}

// restoreLastBackup loses all volumes after the next night, and works for a day on what its backup restores.
func (y *year) restoreLastBackup(t *testing.T) {
	t.Helper()
	y.setDay(t, lastDay+1)
	y.awaitHealth(t)
	saved, err := os.ReadFile(y.awaitBackups(t))
	requireNoError(t, err)
	file := filepath.Join(t.TempDir(), "backup.snap")
	requireNoError(t, os.WriteFile(file, saved, 0o600))
	requireNoError(t, launch.StopAll(y.Dev.Servers))
	y.startEmptyServers(t)
	y.MustRun(t, "admin", "snapshot", "restore", file, "--force")
	y.awaitHealth(t)
	wait.For(t, morningTimeout, "the last version runs", func() error {
		status := y.MustRun(t, "module", "status", yearModule).Out
		if !strings.Contains(status, fmt.Sprintf("1.%d.0", lastDay)) || !strings.Contains(status, " running ") {
			return fmt.Errorf("status:\n%s", status)
		}
		return nil
	})
	y.MustRun(t, "module", "rollback", yearModule)
	y.logIn(t) // new servers trust no earlier user
	y.intercept(t)
}
