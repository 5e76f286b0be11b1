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

	"trivet/internal/launch"
	"trivet/internal/netns"
	"trivet/test/netsim"
)

const (
	servers = 3
	// poll is how often a question is repeated until the answer is the wanted
	// one.
	poll = 10 * time.Millisecond
	// askTimeout bounds such a question.
	askTimeout = 2 * time.Second
)

// call is one request, encoded.
type call struct {
	method string
	body   []byte
	md     metadata.MD
}

// dialect is how a kind of store is spoken to.
type dialect interface {
	put(key string, value []byte) call
	get(key string, linearizable bool) call
	// leads says whether the server at the other end leads.
	leads(ctx context.Context, cc *grpc.ClientConn) (bool, error)
	// elected finds in a server's log when it last became the leader.
	elected(log string) (time.Time, bool)
}

// store is three server processes and the ways to them.
type store struct {
	dialect
	// name is that in the results, what else is to be known about it.
	name, what string
	procs      []*launch.Process
	addresses  []string
	creds      credentials.TransportCredentials
	site       *site
	// control is a connection per server for questions beside the load.
	control []*grpc.ClientConn
}

// site is where the processes of a store run: on this host's loopback, or each
// in a network namespace of its own.
type site struct {
	dir   string
	hosts []string
	// spaces are the namespaces of the hosts; nil: here.
	spaces []*netns.Handle
	net    *netsim.Network
	// from is where clients dial from, nil: here.
	from *netns.Handle
}

const clientHost = "clients"

// newSite prepares a place for three processes with their files in dir. apart
// gives each a namespace.
func newSite(dir string, apart bool) (*site, error) {
	s := &site{dir: dir}
	if apart {
		s.net = netsim.New(netsim.Options{})
	}
	for i := range servers {
		if err := s.add(i); err != nil {
			return nil, errors.Join(err, s.close())
		}
	}
	if apart {
		h, err := s.net.Add(clientHost)
		if err != nil {
			return nil, errors.Join(err, s.close())
		}
		s.from = h.NS
	}
	return s, nil
}

func (s *site) add(i int) error {
	host, ns := "127.0.0.1", (*netns.Handle)(nil)
	if s.net != nil {
		h, err := s.net.Add(launch.ServerName(i))
		if err != nil {
			return err
		}
		host, ns = h.Addr.String(), h.NS
	}
	s.hosts, s.spaces = append(s.hosts, host), append(s.spaces, ns)
	return nil
}

// listen chooses n addresses per server that nobody uses right now.
func (s *site) listen(n int) ([][]string, error) {
	if s.net == nil {
		addrs, err := launch.FreeAddrs(servers * n)
		return slices.Collect(slices.Chunk(addrs, n)), err
	}
	// Every port is free in a new namespace.
	addrs := make([][]string, servers)
	for i, host := range s.hosts {
		for j := range n {
			addrs[i] = append(addrs[i], net.JoinHostPort(host, strconv.Itoa(7400+j)))
		}
	}
	return addrs, nil
}

func (s *site) close() error {
	if s.net != nil {
		return s.net.Close()
	}
	return nil
}

// start starts the processes and waits until one of them leads and writes are
// open.
func (st *store) start(ctx context.Context) error {
	for i, p := range st.procs {
		p.NetNS, p.DeathSignal = st.site.spaces[i], syscall.SIGKILL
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
	return st.whole(ctx)
}

// whole waits until every server takes writes.
func (st *store) whole(ctx context.Context) error {
	for i, p := range st.procs {
		c := st.put("whole", []byte{1})
		err := p.WaitUntil(ctx, func() error { return st.invoke(ctx, st.control[i], c, askTimeout) })
		if err != nil {
			return fmt.Errorf("%s: %w", st.name, err)
		}
	}
	return nil
}

// invoke makes one call and does not look at the answer.
func (st *store) invoke(ctx context.Context, cc *grpc.ClientConn, c call, timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	if c.md != nil {
		ctx = metadata.NewOutgoingContext(ctx, c.md)
	}
	return cc.Invoke(ctx, c.method, &c.body, (*[]byte)(nil))
}

// dial makes a connection to a server. It connects when it is first used, or
// told to, and again by itself on the schedule of trivet's own clients.
func (st *store) dial(i int) (*grpc.ClientConn, error) {
	cc, err := grpc.NewClient("passthrough:///"+st.addresses[i],
		grpc.WithTransportCredentials(st.creds),
		grpc.WithContextDialer(st.site.dial),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff:           backoff.Config{BaseDelay: 20 * time.Millisecond, Multiplier: 1.6, Jitter: 0.2, MaxDelay: 200 * time.Millisecond},
			MinConnectTimeout: time.Second,
		}),
		grpc.WithDefaultCallOptions(grpc.ForceCodecV2(passthrough{})),
		grpc.WithDisableServiceConfig())
	if err != nil {
		return nil, fmt.Errorf("make a client of %s: %w", st.procs[i].Name, err)
	}
	return cc, nil
}

func (s *site) dial(ctx context.Context, address string) (net.Conn, error) {
	return launch.Dial(ctx, s.from, address)
}

// leader waits until one server leads and returns its place.
func (st *store) leader(ctx context.Context) (int, error) {
	at := -1
	err := until(ctx, func() (bool, error) {
		for i, p := range st.procs {
			if !p.Running() {
				continue
			}
			actx, cancel := context.WithTimeout(ctx, askTimeout)
			leads, err := st.leads(actx, st.control[i])
			cancel()
			if err == nil && leads {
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

// cpu is the CPU time that all servers have used since they were started.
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

// close ends the processes; their files stay.
func (st *store) close() error {
	var errs []error
	for _, cc := range st.control {
		errs = append(errs, cc.Close())
	}
	return errors.Join(append(errs, launch.StopAll(st.procs), st.site.close())...)
}

// until repeats a question until the answer is yes, an error, or ctx ends.
func until(ctx context.Context, ask func() (bool, error)) error {
	tick := time.NewTicker(poll)
	defer tick.Stop()
	for {
		yes, err := ask()
		if err != nil || yes {
			return err
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}
