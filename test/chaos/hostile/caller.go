package hostile

import (
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"

	"trivet/internal/auth/pki"
	"trivet/internal/kube/kubeapi"
	"trivet/tunnel/carrier"
)

// patience is how long an attack waits for a peer that neither reads nor answers.
const patience = 5 * time.Second

// A Caller is one attacker. It is safe for concurrent use.
type Caller struct {
	// Dial connects from the attacker's address.
	Dial func(ctx context.Context, address string) (net.Conn, error)
	// Certs holds the result of the attacker's login. [OnPod] and [OnAgent] do not need it.
	Certs *pki.Source
	// Kubernetes has the attacker's rights at the API server, and Requester ends the names of
	// the attacker's signing requests. Only logins need them.
	Kubernetes *kubeapi.Client
	Requester  string
	// Namespace, Workload and Port name what the attacker asks for.
	Namespace, Workload, Port string
	// Pace, if not nil, slows the attacks down.
	Pace *Pace

	wg sync.WaitGroup
}

// A Pace bounds the CPU time of the callers that share it.
type Pace struct{ connections, requests, bytes *rate.Limiter }

// framesPerRequest is the number of small frames that a [Pace] counts as one request.
const framesPerRequest = 100

// NewPace returns a Pace with the given limits per second.
func NewPace(connections, requests, bytes int) *Pace {
	const maxWrite = 4 << 20
	return &Pace{
		connections: rate.NewLimiter(rate.Limit(connections), 1),
		requests:    rate.NewLimiter(rate.Limit(requests), 10),
		bytes:       rate.NewLimiter(rate.Limit(bytes), maxWrite),
	}
}

var unlimited = &Pace{rate.NewLimiter(rate.Inf, 0), rate.NewLimiter(rate.Inf, 0), rate.NewLimiter(rate.Inf, 0)}

// An Attack is one way to abuse a listener.
type Attack struct {
	Name string
	// Count is the number of connections, requests or frames in one run.
	Count int
	// Holds is set if the harm lies in what the attack leaves open, and not in its repetition.
	Holds bool
	run   func(*raid, context.Context) error
}

// Times returns a with another count.
func (a Attack) Times(count int) Attack {
	a.Count = count
	return a
}

// Run attacks address, and returns once it has sent everything or the peer takes no more.
// Its connections stay open until ctx is done. An error means that the attack did not get
// far enough to test anything. A refusal of the hostile input itself is no error.
func (c *Caller) Run(ctx context.Context, a Attack, address string) error {
	r := &raid{Caller: c, pace: c.Pace, address: address, count: a.Count}
	if r.pace == nil {
		r.pace = unlimited
	}
	if err := a.run(r, ctx); err != nil && !r.landed.Load() {
		return fmt.Errorf("%s at %s: %w", a.Name, address, err)
	}
	return nil
}

// Wait waits for what attacks have left running. Their contexts must be done.
func (c *Caller) Wait() { c.wg.Wait() }

// A raid is one run of an attack.
type raid struct {
	*Caller
	pace    *Pace
	address string
	count   int
	// landed is set once hostile input has been sent.
	landed atomic.Bool
	// written counts bytes.
	written atomic.Int64
}

// An opener connects to the listener that a raid attacks.
type opener func(*raid, context.Context) (net.Conn, error)

type conn struct {
	net.Conn
	raid *raid
	ctx  context.Context
}

func (c *conn) Write(p []byte) (int, error) {
	if err := c.raid.pace.bytes.WaitN(c.ctx, len(p)); err != nil {
		return 0, err
	}
	_ = c.SetWriteDeadline(time.Now().Add(patience)) // the write would fail too
	n, err := c.Conn.Write(p)
	c.raid.written.Add(int64(n))
	return n, err
}

// openTCP returns a connection that is closed when ctx is done.
func (r *raid) openTCP(ctx context.Context) (net.Conn, error) {
	if err := r.pace.connections.Wait(ctx); err != nil {
		return nil, err
	}
	dialCtx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	raw, err := r.Dial(dialCtx, r.address)
	if err != nil {
		return nil, err
	}
	c := &conn{raw, r, ctx}
	context.AfterFunc(ctx, func() { c.Close() })
	return c, nil
}

// openAPI logs in to a server's main port.
func (r *raid) openAPI(ctx context.Context) (net.Conn, error) { return r.openTLS(ctx, "h2") }

// openCarrier logs in to a node's port for direct carriers.
func (r *raid) openCarrier(ctx context.Context) (net.Conn, error) {
	return r.openTLS(ctx, carrier.ALPN)
}

func (r *raid) openTLS(ctx context.Context, protocol string) (net.Conn, error) {
	c, err := r.openTCP(ctx)
	if err != nil {
		return nil, err
	}
	policy := pki.Policy{ALPN: []string{protocol}, Roles: []pki.Role{pki.RoleServer, pki.RoleNode}}
	return handshake(ctx, c, pki.ClientConfig(r.Certs, policy))
}

// openEnrollment connects to a server's main port without a certificate.
func (r *raid) openEnrollment(ctx context.Context) (net.Conn, error) {
	root, err := pki.HashRootPEM(r.Certs.Credentials().RootPEM())
	if err != nil {
		return nil, err
	}
	c, err := r.openTCP(ctx)
	if err != nil {
		return nil, err
	}
	return handshake(ctx, c, pki.EnrollConfig(root, time.Now))
}

func handshake(ctx context.Context, c net.Conn, config *tls.Config) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	secure := tls.Client(c, config)
	if err := secure.HandshakeContext(ctx); err != nil {
		c.Close()
		return nil, err
	}
	// net/http would negotiate a protocol of its own on a *tls.Conn.
	return struct{ net.Conn }{secure}, nil
}

// send writes hostile input.
func (r *raid) send(c net.Conn, data []byte) error {
	n, err := c.Write(data)
	if n > 0 || err == nil {
		r.landed.Store(true)
	}
	return err
}

// discard reads from c until the peer closes it.
func (r *raid) discard(c net.Conn) {
	r.wg.Go(func() {
		defer c.Close()
		_, _ = io.CopyBuffer(struct{ io.Writer }{io.Discard}, c, make([]byte, 512))
	})
}

// repeat calls f for each unit of the raid's count, and returns the last error.
func (r *raid) repeat(ctx context.Context, f func(i int) error) (last error) {
	for i := 0; i < r.count && ctx.Err() == nil; i++ {
		if err := f(i); err != nil {
			last = err
		}
	}
	if last == nil {
		return ctx.Err()
	}
	return last
}

// flood sends the raid's count of frames, which write appends to a batch. It never reads.
func (r *raid) flood(ctx context.Context, c net.Conn, write func(batch []byte, i int) []byte) error {
	var batch []byte
	for i := range r.count {
		batch = write(batch, i)
		if (i+1)%framesPerRequest != 0 && len(batch) < 64<<10 && i+1 < r.count {
			continue
		}
		if err := r.pace.requests.Wait(ctx); err != nil {
			return err
		}
		if err := r.send(c, batch); err != nil {
			return err
		}
		batch = batch[:0]
	}
	return nil
}

// connections returns an attack that sends the same data on many connections and then waits.
func connections(name string, count int, open opener, data string) Attack {
	return Attack{Name: name, Count: count, Holds: true, run: func(r *raid, ctx context.Context) error {
		return r.repeat(ctx, func(int) error {
			c, err := open(r, ctx)
			if err != nil {
				return err
			}
			defer r.discard(c)
			return r.send(c, []byte(data))
		})
	}}
}

// drip returns an attack that sends a prefix on many connections, and then a byte a second.
func drip(name string, count int, open opener, prefix string) Attack {
	return Attack{Name: name, Count: count, Holds: true, run: func(r *raid, ctx context.Context) error {
		return r.repeat(ctx, func(int) error {
			c, err := open(r, ctx)
			if err != nil {
				return err
			}
			r.discard(c)
			if err := r.send(c, []byte(prefix)); err != nil {
				return err
			}
			r.wg.Go(func() {
				for tick := time.Tick(time.Second); r.send(c, []byte("x")) == nil; {
					select {
					case <-tick:
					case <-ctx.Done():
					}
				}
			})
			return nil
		})
	}}
}
