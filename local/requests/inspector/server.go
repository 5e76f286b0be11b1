package inspector

import (
	"context"
	"net"
	"net/http"
	"slices"
	"sync"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"

	"trivet/client/capture"
	"trivet/internal/errs"
	"trivet/internal/output/render"
	"trivet/local/runsession/localapi"
)

// The methods of a process.
const (
	// syncMethod saves the latest requests.
	syncMethod localapi.Method[struct{}, Process] = "/requests/sync"
	// replayMethod returns the ID of the new request, which may be in progress.
	replayMethod localapi.Method[replayRequest, string] = "/requests/replay"
	// clearMethod empties the memory and cancels the replays.
	clearMethod localapi.Method[struct{}, struct{}] = "/requests/clear"
)

// A Process describes a running process with intercepts or a session.
type Process struct {
	capture.Stats
	Intercepts []string
	// Run begins the IDs of its requests. It is empty if the process does not capture.
	Run string
	// Origins lists the places to which it can replay. Port 0 stands for all ports of a session.
	Origins []capture.Origin
	// SharesLocalhost is set for a session whose programs cannot be told from others on this machine.
	SharesLocalhost bool
	// RoundTrips counts those that the programs of a session have made so far, by HOST:PORT.
	RoundTrips map[string]int

	name string // for localapi
}

// A replayRequest selects a request. It cannot name a destination.
type replayRequest struct {
	ID string
	// Exchange is set if the request comes from a file. ID then only labels it.
	Exchange *capture.Exchange
	// Header replaces the fields of the same names.
	Header capture.Fields
	// Unconditional removes the fields with which a server may leave out the body.
	Unconditional bool
}

// load returns a copy of the request to send.
func (r replayRequest) load(a archive) (e *capture.Exchange, err error) {
	if r.Exchange != nil {
		e = new(*r.Exchange)
	} else if e, err = a.read(r.ID, true); err != nil {
		return nil, err
	}
	if r.Unconditional {
		e.Request.Header = e.Request.Header.Without("if-none-match", "if-modified-since")
	}
	setHeader(e, r.Header)
	return e, checkReplayable(e)
}

// loadFor is like load, for a replay from this process. It needs the Network, Address and Dial of to.
func (r replayRequest) loadFor(a archive, to capture.Origin) (*capture.Exchange, error) {
	e, err := r.load(a)
	if err != nil {
		return nil, err
	}
	to.Destination, to.ReplayOf, to.Masking = e.Destination, r.ID, e.Masking
	e.Origin = to
	return e, nil
}

// Config describes a process with intercepts.
type Config struct {
	// StateDir is the CLI's state directory.
	StateDir string
	// Store is nil if capture is off.
	Store *capture.Store
	// Intercepts holds the names of the intercepts, and Origins returns their current ports.
	Intercepts []string
	Origins    func() []capture.Origin
	// Warn is called once if requests cannot be saved.
	Warn func(error)

	// Only [ServeSession] sets these. dialSession connects to the programs of the session.
	isSession   bool
	dialSession dialFunc
	roundTrips  func() map[string]int
}

type dialFunc = func(ctx context.Context, network, address string) (net.Conn, error)

// ServeSession takes the replays of a session, which stands in for the workloads that
// destinations name without a port. dial reaches the session's own localhost, and is nil if it has none.
// roundTrips returns [Process.RoundTrips].
func ServeSession(
	stateDir string,
	destinations []capture.Destination,
	dial dialFunc,
	roundTrips func() map[string]int,
	warn func(error),
) (stop func(), err error) {
	mux := http.NewServeMux()
	stopSaving := Register(mux, Config{
		StateDir: stateDir, Store: &capture.Store{Cluster: destinations[0].Cluster}, Warn: warn,
		isSession: true, dialSession: dial, roundTrips: roundTrips,
		Origins: func() []capture.Origin {
			return render.Map(destinations, func(d capture.Destination) capture.Origin { return capture.Origin{Destination: d} })
		},
	})
	stopServing, err := localapi.Serve(stateDir, mux)
	if err != nil {
		stopSaving()
		return nil, err
	}
	return func() { stopSaving(); stopServing() }, nil
}

type server struct {
	cfg   Config
	saver *saver

	mu            sync.Mutex // guards the remaining fields
	replays       errgroup.Group
	replayCtx     context.Context
	cancelReplays context.CancelFunc
}

// Register starts saving requests, and serves the methods that a [History] calls. stop
// cancels the replays and saves the remaining requests.
func Register(mux *http.ServeMux, cfg Config) (stop func()) {
	_, stop = register(mux, cfg)
	return stop
}

func register(mux *http.ServeMux, cfg Config) (_ *server, stop func()) {
	s := &server{cfg: cfg, saver: &saver{store: cfg.Store, archive: archiveIn(cfg.StateDir), warn: cfg.Warn, files: map[uint64]bool{}}}
	saveCtx, stopSaving := context.WithCancel(context.Background())
	var saving sync.WaitGroup
	if cfg.Store == nil {
		s.saver.store = new(capture.Store)
	} else {
		s.saver.run = s.saver.archive.newRunName()
		saving.Go(func() {
			if cfg.isSession {
				<-saveCtx.Done() // the readers of its replays have them saved, so an idle session need not wake
			}
			s.saver.loop(saveCtx)
		})
	}
	ctx, cancel := context.WithCancel(context.Background())
	s.replayCtx, s.cancelReplays = context.WithCancel(ctx)
	s.replays.SetLimit(maxReplays)
	syncMethod.Handle(mux, s.sync)
	replayMethod.Handle(mux, s.replay)
	clearMethod.Handle(mux, func(context.Context, struct{}) (struct{}, error) {
		s.resetReplays(ctx)
		s.saver.clear()
		return struct{}{}, nil
	})
	return s, func() {
		cancel()
		s.resetReplays(ctx)
		stopSaving()
		saving.Wait()
	}
}

// resetReplays ends the replays in progress. Later ones last at most as long as ctx.
func (s *server) resetReplays(ctx context.Context) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.cancelReplays()
	_ = s.replays.Wait() // they return no errors
	s.replayCtx, s.cancelReplays = context.WithCancel(ctx)
}

func (s *server) sync(context.Context, struct{}) (Process, error) {
	_, err := s.saver.save()
	p := Process{Stats: s.saver.store.Stats(), Intercepts: s.cfg.Intercepts, Run: s.saver.run, Origins: s.listOrigins()}
	p.SharesLocalhost = s.cfg.isSession && s.cfg.dialSession == nil
	if s.cfg.roundTrips != nil {
		p.RoundTrips = s.cfg.roundTrips()
	}
	return p, err
}

func (s *server) listOrigins() []capture.Origin {
	origins := s.cfg.Origins()
	for i := range origins {
		origins[i].Cluster = s.saver.store.Cluster
	}
	return origins
}

func (s *server) replay(ctx context.Context, req replayRequest) (string, error) {
	e, err := req.load(s.saver.archive)
	if err != nil {
		return "", err
	}
	origins := s.listOrigins()
	i, rank := chooseOrigin(e, origins)
	if rank == 0 {
		return "", errs.Errorf(codes.FailedPrecondition, "the intercept of %s/%s has just ended", e.Namespace, e.Workload).
			WithHint("try again")
	}
	masking := e.Masking
	switch {
	case rank > sessionRank:
		e.Origin = origins[i]
	case s.cfg.dialSession == nil:
		return "", refuseSharedLocalhost(e.Destination)
	default:
		e.Origin = podPortOrigin(e.Destination, s.cfg.dialSession)
	}
	e.ReplayOf, e.Wiretap, e.Masking = req.ID, false, masking
	number, err := s.startReplay(ctx, e)
	return formatID(s.saver.run, number), err
}

// sessionRank is the rank of a session, which any intercept of the port beats.
const sessionRank = 1

// chooseOrigin returns the index of the best place to replay e, and a rank that is higher for
// a better one. The rank is 0 if none has the destination of e.
func chooseOrigin(e *capture.Exchange, origins []capture.Origin) (index, rank int) {
	// A restart keeps the name of an intercept, and usually the local address.
	preferences := []func(capture.Origin) bool{
		func(capture.Origin) bool { return true },
		func(o capture.Origin) bool { return o.Wiretap == e.Wiretap },
		func(o capture.Origin) bool { return o.Address == e.Address },
		func(o capture.Origin) bool { return o.Intercept == e.Intercept },
	}
	for i, prefers := range slices.Backward(preferences) {
		matches := func(o capture.Origin) bool { return o.Destination == e.Destination && prefers(o) }
		if index := slices.IndexFunc(origins, matches); index >= 0 {
			return index, sessionRank + 1 + i
		}
	}
	anyPort := e.Destination
	anyPort.Port = 0
	if index := slices.IndexFunc(origins, func(o capture.Origin) bool { return o.Destination == anyPort }); index >= 0 {
		return index, sessionRank
	}
	return 0, 0
}
