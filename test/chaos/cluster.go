package chaos

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"syscall"
	"time"

	"google.golang.org/grpc"

	"trivet/internal/config"
	"trivet/internal/launch"
	"trivet/internal/pki"
	"trivet/internal/provision"
	"trivet/test/netsim"
)

const (
	clusterName  = "chaos"
	operatorName = "chaos"
	clientHost   = "clients"
	dataSubdir   = "data"
	mainPort     = ":7400"
	servers      = 3
	// diskSize is that of a server's disk: room for a log that is compacted
	// often, quickly filled, and more than what servers call nearly full, so that
	// it is no reason to hand leadership over.
	diskSize = 192 << 20
	leafTTL  = 24 * time.Hour
	// A snapshot is taken, and the log behind it dropped, often enough for a
	// short partition to end in an installation of a snapshot.
	snapshotThreshold = 256
	snapshotInterval  = 2 * time.Second
	trailingLogs      = 64
)

// Cluster is three servers and the clients' place. Its methods may be called
// from several goroutines; the faults change it one at a time.
type Cluster struct {
	Dir     string
	Servers []*Server
	Net     *netsim.Network

	clients *netsim.Host
	access  *access
}

// newCluster prepares a cluster in an empty directory; no process runs yet.
func newCluster(o Options) (*Cluster, error) {
	reapDisks()
	c := &Cluster{Dir: o.Dir, Net: netsim.New(netsim.Options{Seed: o.Seed})}
	if err := c.prepare(o); err != nil {
		return nil, errors.Join(err, c.Close())
	}
	return c, nil
}

// prepare creates the hosts, disks, credentials and configuration files.
func (c *Cluster) prepare(o Options) error {
	ids := provision.Options{Dir: filepath.Join(c.Dir, "pki"), Cluster: clusterName, Operators: []string{operatorName}, TTL: leafTTL}
	if err := os.MkdirAll(ids.Dir, 0o700); err != nil {
		return err
	}
	var hosts []*netsim.Host
	var cfgs []launch.ServerConfig
	for i := range servers {
		name := launch.ServerName(i)
		host, err := c.Net.Add(name)
		if err != nil {
			return err
		}
		hosts, ids.Servers = append(hosts, host), append(ids.Servers, name)
		cfgs = append(cfgs, launch.ServerConfig{
			Name:      name,
			DataDir:   filepath.Join(c.Dir, name, dataSubdir),
			Bundle:    filepath.Join(ids.Dir, provision.ServersDir, name),
			Listen:    mainPort,
			Advertise: host.Addr.String() + mainPort,
			Admin:     "127.0.0.1:7401",
			Snapshot:  launch.SnapshotConfig{Threshold: snapshotThreshold, Interval: config.Duration(snapshotInterval), TrailingLogs: trailingLogs},
		})
	}
	procs, err := launch.NewCluster(o.Exe, c.Dir, cfgs)
	if err != nil {
		return err
	}
	for i, p := range procs {
		s := &Server{
			Process: p, Index: i, Address: cfgs[i].Advertise,
			Data: filepath.Join(c.Dir, p.Name), Faults: filepath.Join(c.Dir, p.Name+".faults"),
		}
		p.NetNS, p.DeathSignal = hosts[i].NS, syscall.SIGKILL
		p.Env = []string{"TRIVET_FAULTS=" + s.Faults, "TRIVET_PLANT=" + o.Plant}
		if err := mountDisk(s.Data, diskSize); err != nil {
			return err
		}
		c.Servers = append(c.Servers, s)
	}
	if c.clients, err = c.Net.Add(clientHost); err != nil {
		return err
	}
	if _, err := provision.Init(ids, time.Now()); err != nil {
		return err
	}
	return c.openAccess(ids.Dir)
}

func (c *Cluster) openAccess(pkiDir string) error {
	ca, err := pki.LoadCA(filepath.Join(pkiDir, provision.CADir))
	if err != nil {
		return err
	}
	operator, err := pki.OpenSource(filepath.Join(pkiDir, provision.OperatorDir, operatorName))
	if err != nil {
		return err
	}
	c.access = &access{servers: c.Servers, from: c.clients.NS, ca: ca, operator: operator, conns: make(map[[2]int]*grpc.ClientConn)}
	return nil
}

// start starts all servers and waits until they are a whole.
func (c *Cluster) start(ctx context.Context) error {
	for _, s := range c.Servers {
		if err := s.Start(); err != nil {
			return err
		}
	}
	_, err := c.awaitWhole(ctx, nil)
	return err
}

// others are the servers but one.
func (c *Cluster) others(i int) []*Server {
	return []*Server{c.Servers[(i+1)%servers], c.Servers[(i+2)%servers]}
}

// Close ends all processes and removes everything but the directory.
func (c *Cluster) Close() error {
	var errs []error
	if c.access != nil {
		errs = append(errs, c.access.close())
	}
	c.Net.Heal()
	errs = append(errs, launch.StopAll(c.Servers), c.Net.Close())
	for _, s := range c.Servers {
		errs = append(errs, unmountDisk(s.Data))
	}
	return errors.Join(errs...)
}
