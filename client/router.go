package client

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/timing/retry"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/proto/trivet/carrier/v1/carriersvc"
)

// minFetchInterval is the average time between ticket requests, and maxFetchDelay
// the longest delay after a failed one.
const minFetchInterval, maxFetchDelay = 250 * time.Millisecond, 10 * time.Second

// fetchBurst exempts the first few requests from minFetchInterval.
const fetchBurst = 4

type routerConfig struct {
	// path defaults to RouteAuto.
	path Route
	// request fetches the tickets. If it is nil, the caller passes them to update.
	request *carrierv1.GetRelayTicketsRequest
	// onUpdate, if not nil, receives every response.
	onUpdate func(*carrierv1.GetRelayTicketsResponse)
}

// A router connects to one service on any number of nodes. It renews relay tickets
// and session grants in the background, so that dialing never waits for the manager.
type router struct {
	routerConfig
	pool *Pool
	// renewal fires when the tickets are due to be fetched again.
	renewal *time.Timer
	refresh chan struct{}
	latest  atomic.Pointer[carrierv1.GetRelayTicketsResponse]
	// denial is set while the manager denies the user tickets.
	denial atomic.Pointer[errs.Error]
	cancel context.CancelFunc
	wg     sync.WaitGroup

	mu     sync.Mutex
	routes map[*route]bool // guarded by mu
}

// newRouter returns a router that is idle until the first call of fetch or
// requestRefresh. The caller must close it.
func (p *Pool) newRouter(cfg routerConfig) *router {
	ctx, cancel := context.WithCancel(p.ctx)
	r := &router{
		routerConfig: cfg, pool: p, cancel: cancel,
		renewal: time.NewTimer(time.Hour), refresh: make(chan struct{}, 1), routes: make(map[*route]bool),
	}
	r.renewal.Stop()
	if cfg.request != nil {
		r.wg.Go(func() { r.run(ctx) })
	}
	return r
}

// close stops the renewal of tickets. It does not close carriers.
func (r *router) close() {
	r.cancel()
	r.wg.Wait()
}

// requestRefresh schedules a ticket request.
func (r *router) requestRefresh() { signal(r.refresh) }

func (r *router) run(ctx context.Context) {
	backoff := retry.Backoff{Min: minFetchInterval, Max: maxFetchDelay}
	limiter := rate.NewLimiter(rate.Every(minFetchInterval), fetchBurst)
	for {
		select {
		case <-r.renewal.C:
		case <-r.refresh:
		case <-ctx.Done():
			return
		}
		if _, err := r.fetch(ctx); err != nil {
			r.pool.opts.Log.Debug("failed to fetch relay tickets; retrying", "err", err)
			r.renewal.Reset(backoff.Next())
		} else {
			backoff.Reset()
		}
		if limiter.Wait(ctx) != nil {
			return
		}
	}
}

// fetch requests tickets and schedules their renewal. A node that the response omits
// keeps its previous ticket, with which its remaining streams can resume.
func (r *router) fetch(ctx context.Context) (*carrierv1.GetRelayTicketsResponse, error) {
	resp, err := carriersvc.NewCarriersClient(r.pool).GetRelayTickets(ctx, r.request)
	if errs.Code(err) == codes.PermissionDenied {
		r.denial.Store(errs.From(err))
	}
	if err != nil {
		return nil, err
	}
	r.adopt(resp)
	return resp, nil
}

// adopt applies new tickets for the router's request and schedules their renewal.
func (r *router) adopt(resp *carrierv1.GetRelayTicketsResponse) {
	r.denial.Store(nil)
	r.renewal.Reset(time.Duration(resp.GetValidFor()) / 3)
	r.update(resp)
}

func (r *router) update(resp *carrierv1.GetRelayTicketsResponse) {
	r.mu.Lock()
	r.latest.Store(resp)
	for rt := range r.routes {
		for _, peer := range resp.GetNodes() {
			if peer.GetNode() == rt.peer.Load().GetNode() {
				rt.peer.Store(peer)
			}
		}
	}
	r.mu.Unlock()
	if r.onUpdate != nil {
		r.onUpdate(resp)
	}
}

// addRoute returns a route to peer, which receives new tickets until it is removed.
func (r *router) addRoute(peer *carrierv1.Peer) *route {
	rt := &route{router: r}
	if r.pool.kubernetes != nil {
		rt.relay = anyRelay
	}
	rt.peer.Store(peer)
	r.mu.Lock()
	defer r.mu.Unlock()
	r.routes[rt] = true
	return rt
}

func (r *router) removeRoute(rt *route) {
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(r.routes, rt)
}
