package inspector

import (
	"context"
	"net/http"
	"slices"
	"sync"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"

	"trivet/client/capture"
	"trivet/internal/errs"
	"trivet/local/session/localapi"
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

// A Process describes a running process with intercepts.
type Process struct {
	capture.Stats
	Intercepts []string
	// Run begins the IDs of its requests. It is empty if the process does not capture.
	Run string
	// Origins lists the places to which it can replay.
	Origins []capture.Origin

	name string // for localapi
}

// A replayRequest selects a request. It cannot name a destination.
type replayRequest struct {
	ID string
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
	s := &server{cfg: cfg, saver: &saver{store: cfg.Store, archive: archiveIn(cfg.StateDir), warn: cfg.Warn, files: map[uint64]bool{}}}
	files, _ := s.saver.archive.prune() // the saver reports a lasting failure
	saveCtx, stopSaving := context.WithCancel(context.Background())
	var saving sync.WaitGroup
	if cfg.Store == nil {
		s.saver.store = new(capture.Store)
	} else {
		s.saver.run = newRunName(files)
		saving.Go(func() { s.saver.loop(saveCtx) })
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
	return func() {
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
	return Process{Stats: s.saver.store.Stats(), Intercepts: s.cfg.Intercepts, Run: s.saver.run, Origins: s.listOrigins()}, err
}

func (s *server) listOrigins() []capture.Origin {
	origins := s.cfg.Origins()
	for i := range origins {
		origins[i].Cluster = s.saver.store.Cluster
	}
	return origins
}

func (s *server) replay(ctx context.Context, req replayRequest) (string, error) {
	e, err := s.saver.archive.read(req.ID, true)
	if err != nil {
		return "", err
	}
	if err := checkReplayable(e); err != nil {
		return "", err
	}
	origins := s.listOrigins()
	i, rank := chooseOrigin(e, origins)
	if rank == 0 {
		return "", errNoIntercept(e)
	}
	e.Origin = origins[i]
	e.ReplayOf, e.Wiretap = req.ID, false
	number, err := s.startReplay(ctx, e)
	return formatID(s.saver.run, number), err
}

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
		if index := slices.IndexFunc(origins, func(o capture.Origin) bool { return o.Destination == e.Destination && prefers(o) }); index >= 0 {
			return index, i + 1
		}
	}
	return 0, 0
}

func errNoIntercept(e *capture.Exchange) error {
	return errs.Errorf(codes.FailedPrecondition, "nothing on this machine intercepts port %d of %s/%s in %s", e.Port, e.Namespace, e.Workload, e.Cluster).
		WithHint("start your program first, as in: trivet run -n %s %s -p LOCAL:%d -- COMMAND; or name its address: trivet requests replay ID --to PORT",
			e.Namespace, e.Workload, e.Port)
}
