//go:build linux

package chaos

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"sync/atomic"
	"syscall"
	"time"

	"trivet/dev/launch"
	"trivet/internal/auth/provision"
	"trivet/test/chaos/disk"
	"trivet/test/chaos/planted"
	"trivet/test/kit/devtest"
	"trivet/test/kit/logtest"
	"trivet/test/kit/netsim"
)

const numServers = 3

// A server is a member of the cluster.
type server struct {
	*launch.Server
	host *netsim.Host
	log  *logtest.Log
	// down is set while a fault keeps the server from working.
	down bool
	// mayExit is set from the start of a fault that the server may answer by exiting,
	// until the cluster has recovered.
	mayExit bool
	// kills has the times at which the server was killed.
	kills []time.Time
	// excused is set while the server cannot know of the latest denials.
	excused atomic.Bool
}

// startCluster creates the network and starts the servers.
func (r *run) startCluster(ctx context.Context) (err error) {
	disk.Reap()
	network := r.Suite.network
	network.Seed = r.Seed
	r.net = netsim.New(network)
	r.onClose(r.net.Close)
	r.callers, err = r.addHost("callers")
	if err != nil {
		return err
	}
	if start := r.Suite.startServers; start != nil {
		return start(r, ctx)
	}
	// An old CA can also issue certificates that have already expired.
	if _, err := provision.Init(provision.Options{Dir: r.Dir, Cluster: launch.ClusterName}, time.Now().AddDate(0, 0, -30)); err != nil {
		return err
	}
	for range numServers {
		s, err := r.newServer()
		if err != nil {
			return err
		}
		r.servers = append(r.servers, s)
	}
	return apply(r.startWithPeers, r.servers...)(ctx)
}

func (r *run) addHost(name string) (*netsim.Host, error) {
	if r.rootless {
		return &netsim.Host{Name: name, Addr: netip.MustParseAddr("127.0.0.1")}, nil
	}
	host, err := r.net.Add(name)
	if err == nil {
		r.hosts = append(r.hosts, host)
	}
	return host, err
}

// adopt gives p an environment and a home directory of its own.
func (r *run) adopt(p *launch.Process) {
	p.DeathSignal, p.ClearEnv = syscall.SIGKILL, true
	p.Env = []string{
		"PATH=" + os.Getenv("PATH"), "TZ=" + cmp.Or(os.Getenv("TZ"), "/etc/localtime"),
		"USER=" + p.Name, "HOME=" + r.cluster.Path("home", p.Name),
		"TRIVET_CONFIG=" + r.contextFile(p.Name), planted.Variable + "=" + string(r.Plant), r.faultFile(p.Name).Variable(),
	}
}

func killIfRunning(p *launch.Process) error {
	if !p.Running() {
		return nil
	}
	return p.Kill()
}

// newServer returns a server with a new name and address. It is not started.
func (r *run) newServer() (*server, error) {
	base, err := r.cluster.NewServer(r.newName("server"))
	if err != nil {
		return nil, err
	}
	s := &server{Server: base, log: logtest.Attach(base.Process)}
	r.adopt(s.Process)
	if size := r.Suite.serverDisk; size > 0 && !r.rootless {
		s.Config.DataDir = filepath.Join(r.diskOf(s), "data")
		if err := disk.Mount(r.diskOf(s), size); err != nil {
			return nil, err
		}
		r.onClose(func() error { return r.removeDisk(s) })
	}
	r.onClose(func() error { return killIfRunning(s.Process) })
	return s, r.assignAddress(s)
}

func (r *run) diskOf(s *server) string { return r.cluster.Path(s.Name) }

// removeDisk keeps a copy of the server's data if the run failed.
func (r *run) removeDisk(s *server) (err error) {
	if _, statErr := os.Stat(s.Config.DataDir); statErr == nil && !r.result.Passed() {
		err = os.CopyFS(r.cluster.Path(s.Name+".data"), os.DirFS(s.Config.DataDir))
	}
	return errors.Join(err, disk.Unmount(r.diskOf(s)))
}

// assignAddress moves a stopped server to a new host.
func (r *run) assignAddress(s *server) (err error) {
	s.host, err = r.addHost(r.newName(s.Name + "@host"))
	if err != nil {
		return err
	}
	return s.MoveTo(s.host.NS, s.host.Addr.String())
}

// startWithPeers starts s with the current members in its configuration.
func (r *run) startWithPeers(s *server) error {
	var members []*launch.Server
	for _, m := range r.servers {
		members = append(members, m.Server)
	}
	return errors.Join(s.Bootstrap(members), r.startServer(s))
}

// startFresh starts a destroyed server with nothing but new credentials from the original keys.
func (r *run) startFresh(s *server) error {
	return errors.Join(os.RemoveAll(s.Config.Credentials), r.startWithPeers(s))
}

func (r *run) startServer(s *server) error {
	r.logf("  start %s at %s", s.Name, s.Config.Advertise)
	s.down = false
	r.mu.Lock()
	if !slices.Contains(r.started, s) {
		r.started = append(r.started, s)
	}
	r.mu.Unlock()
	return errors.Join(s.Save(), s.Start())
}

// killServer first looks for crashes, so that none is mistaken for the fault.
func (r *run) killServer(s *server) error {
	r.logf("  kill %s", s.Name)
	err := r.checkProcesses()
	s.down = true
	s.kills = append(s.kills, time.Now())
	return errors.Join(err, s.Kill())
}

func (r *run) destroyServer(s *server) error {
	return errors.Join(r.killServer(s), os.RemoveAll(s.Config.DataDir))
}

// others returns all servers except s.
func (r *run) others(s *server) []*server {
	return slices.DeleteFunc(slices.Clone(r.servers), func(other *server) bool { return other == s })
}

func (r *run) workingServers() []*server {
	return slices.DeleteFunc(slices.Clone(r.servers), func(s *server) bool { return s.down })
}

// checkProcesses returns a Violation if a process has ended without a fault.
func (r *run) checkProcesses() error {
	var all []*launch.Process
	for _, s := range r.workingServers() {
		if !s.mayExit {
			all = append(all, s.Process)
		}
	}
	for _, u := range r.users {
		all = append(all, u.process)
	}
	for _, n := range r.nodesIn(nodeUp, nodePartitioned) {
		all = append(all, n.Process)
		if now := n.readChildren(); n.children != nil && !maps.Equal(now, n.children) {
			return &Violation{CheckProcesses, fmt.Sprintf("the processes of %s changed from %v to %v", n.Name, n.children, now)}
		}
	}
	for _, p := range all {
		if !p.Running() {
			return &Violation{CheckProcesses, fmt.Sprintf("%s ended with %s: %s", p.Name, p.ExitState(), p.LogTail())}
		}
	}
	return nil
}

func (r *run) hasQuorum() bool { return len(r.workingServers()) > len(r.servers)/2 }

func (r *run) serverAddresses() (addresses []string) {
	for _, s := range r.servers {
		addresses = append(addresses, s.Config.Advertise)
	}
	return addresses
}

// pickBusyServer returns the leader, a relay, or the server with the most open streams.
func (r *run) pickBusyServer(ctx context.Context) *server {
	metric := pick(r, "trivet_raft_is_leader", "trivet_relay_streams", "trivet_grpc_server_streams")
	busiest, highest := r.servers[0], 0.0
	for _, s := range r.servers {
		if value, err := devtest.Metric(ctx, s.Process, metric); err == nil && value > highest {
			busiest, highest = s, value
		}
	}
	return busiest
}
