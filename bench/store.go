//go:build linux

package bench

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strconv"
	"syscall"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"

	"trivet/dev/launch"
	"trivet/internal/sys/netns"
	"trivet/test/kit/netsim"
)

const (
	numServers   = 3
	pollInterval = 10 * time.Millisecond
	// controlTimeout bounds an RPC that is not part of the load.
	controlTimeout = 2 * time.Second
)

// A call is an encoded request.
type call struct {
	method string
	body   []byte
	md     metadata.MD
}

// A dialect abstracts the differences between the trivet and etcd APIs.
type dialect interface {
	put(key string, value []byte) call
	get(key string, linearizable bool) call
	// isLeader reports whether the server behind cc is the leader.
	isLeader(ctx context.Context, cc *grpc.ClientConn) (bool, error)
	// electionTime returns when a server last became the leader, according to its
	// log.
	electionTime(log string) (time.Time, bool)
}

// A store is a three-server cluster.
type store struct {
	dialect
	// name labels the store in results, and desc describes its setup.
	name, desc string
	procs      []*launch.Process
	addresses  []string
	creds      credentials.TransportCredentials
	topo       *topology
	// control holds one connection per server for RPCs that are not part of the load.
	control []*grpc.ClientConn
}

// A topology is the network of a store: either loopback or one namespace per
// server.
type topology struct {
	dir   string
	hosts []string
	// namespaces holds each host's network namespace. Entries are nil on loopback.
	namespaces []*netns.Handle
	net        *netsim.Network
	// clientNS is the namespace that clients dial from, or nil on loopback.
	clientNS *netns.Handle
}

const clientHost = "clients"

// newTopology creates the network for three servers. If isolated is set, each gets
// a namespace.
func newTopology(dir string, isolated bool) (*topology, error) {
	s := &topology{dir: dir}
	if isolated {
		s.net = netsim.New(netsim.Options{})
	}
	for i := range numServers {
		if err := s.addHost(i); err != nil {
			return nil, errors.Join(err, s.close())
		}
	}
	if isolated {
		h, err := s.net.Add(clientHost)
		if err != nil {
			return nil, errors.Join(err, s.close())
		}
		s.clientNS = h.NS
	}
	return s, nil
}

func (s *topology) addHost(i int) error {
	host, ns := "127.0.0.1", (*netns.Handle)(nil)
	if s.net != nil {
		h, err := s.net.Add(launch.ServerName(i))
		if err != nil {
			return err
		}
		host, ns = h.Addr.String(), h.NS
	}
	s.hosts, s.namespaces = append(s.hosts, host), append(s.namespaces, ns)
	return nil
}

// freeAddrs returns n unused addresses for each server.
func (s *topology) freeAddrs(n int) ([][]string, error) {
	if s.net == nil {
		addrs, err := launch.FreeAddrs(numServers * n)
		return slices.Collect(slices.Chunk(addrs, n)), err
	}
	// Every port is free in a new namespace.
	addrs := make([][]string, numServers)
	for i, host := range s.hosts {
		for j := range n {
			addrs[i] = append(addrs[i], net.JoinHostPort(host, strconv.Itoa(7400+j)))
		}
	}
	return addrs, nil
}

func (s *topology) close() error {
	if s.net != nil {
		return s.net.Close()
	}
	return nil
}

// start starts the servers and waits until they accept writes.
func (st *store) start(ctx context.Context) error {
	for i, p := range st.procs {
		p.NetNS, p.DeathSignal = st.topo.namespaces[i], syscall.SIGKILL
		if err := p.Start(); err != nil {
			return err
		}
	}
	for i := range st.procs {
		cc, err := st.dial(i)
		if err != nil {
			return err
		}
		st.control = append(st.control, cc)
	}
	return st.awaitWritable(ctx)
}

// awaitWritable waits until every server accepts a write.
func (st *store) awaitWritable(ctx context.Context) error {
	for i, p := range st.procs {
		c := st.put("ready", []byte{1})
		err := p.WaitUntil(ctx, func() error { return st.invoke(ctx, st.control[i], c, controlTimeout) })
		if err != nil {
			return fmt.Errorf("%s: %w", st.name, err)
		}
	}
	return nil
}

// invoke makes one call and discards the response.
func (st *store) invoke(ctx context.Context, cc *grpc.ClientConn, c call, timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	if c.md != nil {
		ctx = metadata.NewOutgoingContext(ctx, c.md)
	}
	return cc.Invoke(ctx, c.method, &c.body, (*[]byte)(nil))
}

// dial returns a lazy connection to server i that reconnects with the same backoff
// as trivet's clients.
func (st *store) dial(i int) (*grpc.ClientConn, error) {
	cc, err := grpc.NewClient("passthrough:///"+st.addresses[i],
		grpc.WithTransportCredentials(st.creds),
		grpc.WithContextDialer(st.topo.dial),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff: backoff.Config{
				BaseDelay: 20 * time.Millisecond, Multiplier: 1.6, Jitter: 0.2, MaxDelay: 200 * time.Millisecond,
			},
			MinConnectTimeout: time.Second,
		}),
		grpc.WithDefaultCallOptions(grpc.ForceCodecV2(passthrough{})),
		grpc.WithDisableServiceConfig())
	if err != nil {
		return nil, fmt.Errorf("create client for %s: %w", st.procs[i].Name, err)
	}
	return cc, nil
}

func (s *topology) dial(ctx context.Context, address string) (net.Conn, error) {
	return launch.Dial(ctx, s.clientNS, address)
}

// leader waits for a leader and returns its index.
func (st *store) leader(ctx context.Context) (int, error) {
	at := -1
	err := pollUntil(ctx, func() (bool, error) {
		for i, p := range st.procs {
			if !p.Running() {
				continue
			}
			actx, cancel := context.WithTimeout(ctx, controlTimeout)
			isLeader, err := st.isLeader(actx, st.control[i])
			cancel()
			if err == nil && isLeader {
				at = i
				return true, nil
			}
		}
		return false, nil
	})
	if err != nil {
		return 0, fmt.Errorf("find the leader of %s: %w", st.name, err)
	}
	return at, nil
}

// cpu returns the total CPU time of the servers since they started.
func (st *store) cpu() (time.Duration, error) {
	var sum time.Duration
	for _, p := range st.procs {
		d, err := processCPU(p)
		if err != nil {
			return 0, err
		}
		sum += d
	}
	return sum, nil
}

// close stops the servers and keeps their files.
func (st *store) close() error {
	var errs []error
	for _, cc := range st.control {
		errs = append(errs, cc.Close())
	}
	return errors.Join(append(errs, launch.StopAll(st.procs), st.topo.close())...)
}

// pollUntil calls cond until it returns true or an error, or ctx is done.
func pollUntil(ctx context.Context, cond func() (bool, error)) error {
	tick := time.NewTicker(pollInterval)
	defer tick.Stop()
	for {
		ok, err := cond()
		if err != nil || ok {
			return err
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}
