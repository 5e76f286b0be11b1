package cli

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"trivet/client"
	"trivet/internal/errs"
	"trivet/internal/rpc/serverpool"
	"trivet/internal/timing/retry"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
)

const (
	// AllServersTimeout is the default timeout of commands that query every server.
	AllServersTimeout = 30 * time.Second
	// StragglerTimeout is how long a server may take, beyond the delay of the network,
	// before it counts as hung.
	StragglerTimeout = 3 * time.Second
)

// A Server is a connection to one server, without failover.
type Server struct {
	// Name is empty for an address of the context that did not respond.
	Name, Address string
	// Conn, API and Status are set unless Err is.
	Conn   grpc.ClientConnInterface
	API    operatorsvc.OperatorClient
	Status *operatorv1.StatusResponse
	Err    error
}

// Servers holds connections to individual servers.
type Servers struct {
	List []Server

	cluster client.Context
	pools   []*client.Pool
	// latency is the time that the first server took to connect and respond.
	latency time.Duration
}

// DialListedServers connects to each address of c. The caller must close the result.
func DialListedServers(ctx context.Context, c client.Context) (*Servers, error) {
	if err := c.Validate(); err != nil {
		return nil, err
	}
	c, err := c.Login(ctx)
	if err != nil {
		return nil, err
	}
	s := &Servers{cluster: c}
	// Of two addresses for one server, keep the later: login lists a load balancer first.
	for _, server := range slices.Backward(s.dialListed(ctx)) {
		if server.Err != nil || !s.has(server) {
			s.List = slices.Insert(s.List, 0, server)
		}
	}
	if len(s.pools) == 0 && s.usesLearned() {
		if address, ok := s.findAddress(ctx); ok {
			s.List = s.dialAll(ctx, []string{address})
		}
	}
	return s, nil
}

// dialListed dials the context's addresses. It does not wait out a silent one if the
// servers turn out to have moved.
func (s *Servers) dialListed(ctx context.Context) []Server {
	var wg sync.WaitGroup
	defer wg.Wait()
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	wg.Go(func() {
		if !s.usesLearned() || retry.Sleep(ctx, StragglerTimeout) != nil {
			return
		}
		if address, ok := s.findAddress(ctx); ok && !slices.Contains(s.cluster.Servers, address) {
			cancel(errs.Errorf(codes.Unavailable, "no response within %s", StragglerTimeout))
		}
	})
	return s.dialAll(ctx, s.cluster.Servers)
}

func (s *Servers) usesLearned() bool { return !s.cluster.Pinned && s.cluster.Kubernetes == nil }

// findAddress returns a configured or learned address at which a server responds.
func (s *Servers) findAddress(ctx context.Context) (address string, ok bool) {
	pool, err := client.Dial(ctx, s.cluster, client.Options{OutageTimeout: -1})
	if err != nil {
		return "", false
	}
	defer pool.Close()
	return pool.Address(), true
}

// CheckCluster returns the error of other commands if they refuse the best server as one of a separate cluster.
// The connections of s are to single servers, and so take any.
func (s *Servers) CheckCluster(ctx context.Context) error {
	origin, known := s.Best().Status.GetOrigin(), s.readKnownOrigin()
	if origin == "" || known == "" || known == origin {
		return nil
	}
	pool, err := client.Dial(ctx, s.cluster, client.Options{OutageTimeout: -1})
	if err == nil {
		pool.Close()
	}
	return err
}

// readKnownOrigin returns the origin of the cluster to which other commands keep, or "".
func (s *Servers) readKnownOrigin() string {
	if !s.usesLearned() {
		return ""
	}
	return serverpool.OpenAddressBook(s.cluster.Credentials).Origin()
}

// Close closes the connections.
func (s *Servers) Close() {
	for _, p := range s.pools {
		p.Close()
	}
}

// ProbeTimeout returns a limit for a few quick requests to one server, so that a hung
// server does not block a command.
func (s *Servers) ProbeTimeout() time.Duration { return StragglerTimeout + 2*s.latency }

// Best returns the server with the most current view. Its Err is set if none responded.
// Of separate clusters, it prefers the one that other commands use.
func (s *Servers) Best() Server {
	known := s.readKnownOrigin()
	familiarity := func(x Server) int {
		if known != "" && x.Status.GetOrigin() == known {
			return 1
		}
		return 0
	}
	return slices.MaxFunc(s.List, func(a, b Server) int {
		return cmp.Or(
			cmp.Compare(a.rank(), b.rank()),
			cmp.Compare(familiarity(a), familiarity(b)),
			cmp.Compare(a.Status.GetTerm(), b.Status.GetTerm()),
			cmp.Compare(a.Status.GetRevision(), b.Status.GetRevision()))
	})
}

// rank orders servers from worst to best: failed, not ready, ready.
func (s Server) rank() int {
	switch {
	case s.Err != nil:
		return 0
	case !s.Status.GetReady():
		return 1
	}
	return 2
}

// has reports whether s lists the server already. Separate clusters may use the same names.
func (s *Servers) has(server Server) bool {
	return slices.ContainsFunc(s.List, func(x Server) bool {
		return x.Name == server.Name && x.Status.GetOrigin() == server.Status.GetOrigin()
	})
}

// dialAll dials addresses concurrently and returns a result for each.
func (s *Servers) dialAll(ctx context.Context, addresses []string) []Server {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	start, done := time.Now(), make(chan int)
	results, pools := make([]Server, len(addresses)), make([]*client.Pool, len(addresses))
	for i, address := range addresses {
		go func() {
			results[i], pools[i] = dialServer(ctx, s.cluster, address)
			done <- i
		}()
	}
	var expired <-chan time.Time
	for pending := len(addresses); pending > 0; {
		// The timeout starts only once a server has answered, because it derives from that server's latency.
		if expired == nil && s.latency > 0 {
			expired = time.After(s.ProbeTimeout())
		}
		select {
		case <-expired:
			cancel(errs.Errorf(codes.Unavailable, "no response within %s", time.Since(start).Round(time.Second)))
		case i := <-done:
			pending--
			if results[i].Err != nil {
				continue
			}
			s.pools = append(s.pools, pools[i])
			s.latency = cmp.Or(s.latency, time.Since(start))
		}
	}
	return results
}

// dialServer connects to whichever server responds at address. On success, the caller
// must close the pool.
func dialServer(ctx context.Context, c client.Context, address string) (Server, *client.Pool) {
	c.Servers, c.Pinned = []string{address}, true
	pool, err := client.Dial(ctx, c, client.Options{OutageTimeout: -1, Consistency: client.Stale})
	if err != nil {
		return Server{Address: address, Err: err}, nil
	}
	s := Server{Address: address}
	var refusal error
	err = pool.Do(ctx, func(ctx context.Context, conn grpc.ClientConnInterface) (err error) {
		s.Conn, s.API = conn, operatorsvc.NewOperatorClient(conn)
		s.Status, err = s.API.Status(ctx, &operatorv1.StatusRequest{})
		if errs.Reason(err) == "NO_LEADER" {
			refusal, err = err, nil // that is the server's status, and no reason to ask again
		}
		return err
	})
	if err = cmp.Or(err, refusal); err != nil {
		pool.Close()
		return Server{Address: address, Err: err}, nil
	}
	s.Name = s.Status.GetServer()
	return s, pool
}
