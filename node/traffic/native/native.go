// Package native has a node wait at the relays for clients, and serves the carriers
// that come of it.
//
// Clients that can reach the node come by themselves ([Direct]), the others by relays
// (package meet). What clients have to show (grants) follows from the manager.
package native

import (
	"context"
	"crypto/tls"
	"log/slog"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/pki"
	"trivet/internal/serverpool"
	"trivet/internal/ticket"
	"trivet/node/relayclient"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/tunnel/carrier"
	"trivet/tunnel/flow"
)

const (
	// offers is how many connections wait at each relay: visitors come in bursts.
	offers = 16
	// retryMin and retryMax are the wait after a client could not be taken.
	retryMin, retryMax = 100 * time.Millisecond, 5 * time.Second
	// memory is what all streams of the process may have for their windows.
	memory = 256 << 20
)

// Config describes a node's part.
type Config struct {
	// Name is the node's.
	Name string
	// Certs is its certificate.
	Certs  *pki.Source
	Pool   *serverpool.Pool
	Logger *slog.Logger
	// Dial connects to relays; nil means the system's dialer.
	Dial func(ctx context.Context, address string) (net.Conn, error)
	// Process names this one among those of the node, Pass gives a client to another
	// one; see carrier.NodeConfig.
	Process string
	Pass    func(process string, client *carrier.Begun) error
}

// Native is the carriers of a node.
type Native struct {
	*carrier.Node
	cfg Config
	// waiting is for clients that come by themselves, carriers are what came of them and
	// of the others.
	waiting, carriers sync.WaitGroup
	// unknown has an entry for each client that came and has yet to prove who it is,
	// strangers counts those that were closed because there were too many.
	unknown   chan struct{}
	strangers atomic.Uint64
	// open ends when clients are to find another process, see Retire.
	open context.Context
	shut context.CancelFunc
	// direct is where clients come by themselves; nil: nowhere.
	direct *Direct

	mu     sync.Mutex
	keys   [][]byte // guarded by mu; of grants
	closed bool     // guarded by mu
}

// New makes a Native that nobody can reach before Run.
func New(cfg Config) *Native {
	n := &Native{cfg: cfg, unknown: make(chan struct{}, maxStrangers)}
	n.open, n.shut = context.WithCancel(context.Background())
	n.Node = carrier.NewNode(carrier.NodeConfig{
		TLS:    n.tls(),
		Grant:  n.grant,
		Budget: &flow.Budget{Bytes: memory}, Process: cfg.Process, Pass: cfg.Pass,
	})
	return n
}

func (n *Native) tls() *tls.Config {
	return pki.ServerConfig(n.cfg.Certs, pki.Policy{ALPN: []string{carrier.ALPN}, Roles: []pki.Role{pki.RoleClient, pki.RoleOperator}})
}

// grant says whose session a client proves to have.
func (n *Native) grant(shown []byte, client pki.ID) (string, error) {
	n.mu.Lock()
	keys := n.keys
	n.mu.Unlock()
	g, err := ticket.VerifyGrant(keys, shown, time.Now())
	switch {
	case err != nil:
		return "", errs.New(codes.PermissionDenied, carrier.ReasonGrant, "the grant is not good: %w", err)
	case g.Client != client.String() || g.Node != n.cfg.Name:
		return "", errs.New(codes.PermissionDenied, carrier.ReasonGrant, "the grant is for %s at node %s", g.Client, g.Node)
	}
	return g.Session, nil
}

// Open says where clients come by themselves, nil for nowhere, and returns the address that
// they are told. It is called before Run, which closes the listener.
func (n *Native) Open(d *Direct) string {
	if d == nil {
		return ""
	}
	n.direct = d
	return d.Address
}

// Run takes clients and waits at the relays until ctx ends, or Retire is called. Carriers
// go on until Close.
func (n *Native) Run(ctx context.Context) {
	defer n.waiting.Wait()
	open, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(n.open, cancel)()
	if d := n.direct; d != nil {
		n.waiting.Go(func() { n.listen(open, d) })
	}
	n.meet(open, offers)
	n.meet(ctx, 0) // the keys of grants are needed for as long as there are streams
}

// meet waits for clients at relays until ctx ends, and renews what they have to show.
func (n *Native) meet(ctx context.Context, offers int) {
	relayclient.Run(ctx, relayclient.Config{
		Service: carrierv1.Service_SERVICE_TUNNEL, IdleConns: offers, Pool: n.cfg.Pool,
		OnGrantKeys: n.setGrantKeys, Serve: n.take, Logger: n.cfg.Logger, Dial: n.cfg.Dial,
	})
}

// placeWithin is how long visitors that wait for a carrier keep a process from being
// left by clients.
const placeWithin = time.Second

// Retire has clients find another process of the node. Streams go on, also over further
// carriers.
func (n *Native) Retire() {
	n.Node.Retire()
	for end := time.Now().Add(placeWithin); n.Waiting() && time.Now().Before(end); {
		time.Sleep(placeWithin / 50)
	}
	n.shut()
}

// Close resets what is open, ends all carriers, and waits for that. Run must have
// returned.
func (n *Native) Close() {
	n.shut()
	n.mu.Lock()
	n.closed = true
	n.mu.Unlock()
	n.Node.Close()
	n.carriers.Wait()
}

// setGrantKeys replaces the keys that verify session grants.
func (n *Native) setGrantKeys(keys [][]byte) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.keys = keys
}

// take has a client that a relay has brought be served.
func (n *Native) take(conn net.Conn, relay string) {
	n.carriers.Go(func() {
		if err := n.Accept(conn, func() {}); err != nil {
			n.cfg.Logger.Debug("carrier ended", "relay", relay, "err", err)
		}
	})
}
