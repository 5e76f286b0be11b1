package inspector

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/client/capture"
	"trivet/internal/errs"
	"trivet/internal/sys/sockutil"
	"trivet/internal/timing/retry"
	"trivet/local/runsession/localapi"
)

const (
	// streamWait is how long a replay waits for the end of a response that has begun.
	streamWait = 5 * time.Second
	// maxPollInterval is the longest time between checks for the response to a replay in another process.
	maxPollInterval = 100 * time.Millisecond
)

// A Run adds finished requests to the history, for a process that takes no replays and
// therefore does not call [Register].
type Run struct {
	saver *saver
}

// NewRun returns a Run for the requests in store. stateDir is the CLI's state directory.
func NewRun(stateDir string, store *capture.Store) (*Run, error) {
	a := archiveIn(stateDir)
	if err := a.create(); err != nil {
		return nil, err
	}
	return &Run{&saver{store: store, archive: a, run: a.newRunName(), files: map[uint64]bool{}}}, nil
}

// KeepEvicted makes the history keep the requests that the store evicts, for a caller that saves at most [MaxSaved].
func (r *Run) KeepEvicted() { r.saver.keepsEvicted = true }

// Save saves the store and returns one of its requests, masked. It returns a NotFound error if
// the store has evicted that.
func (r *Run) Save(number uint64) (Detail, error) {
	if _, err := r.saver.save(); err != nil {
		return Detail{}, err
	}
	return r.get(number)
}

func (r *Run) get(number uint64) (Detail, error) {
	id, e := formatID(r.saver.run, number), r.saver.store.Get(number)
	if e == nil {
		return Detail{}, errs.Errorf(codes.NotFound, "request %s was evicted by later ones", id)
	}
	return describe(id, e, false), nil
}

// IsSettled reports whether the response has ended, or has proved to be a stream.
func (d Detail) IsSettled() bool { return !d.Pending || d.Receive > streamWait }

// ReplayTo sends a request, with its real credentials, from this process to an address: PORT,
// HOST:PORT or unix:PATH. It returns the new request once that is settled. header is as for [History.Replay].
func (h *History) ReplayTo(ctx context.Context, id, address string, header ...capture.Field) (Detail, error) {
	to, err := ParseAddress(address)
	if err != nil {
		return Detail{}, err
	}
	return h.replayFromHere(ctx, replayRequest{ID: id, Header: header}, to)
}

// Send replays r as [History.Replay] does. It returns the new request once that is settled.
func (h *History) Send(ctx context.Context, r *Request) (Detail, error) {
	if r.Err != nil {
		return Detail{}, r.Err
	}
	id, err := h.replay(ctx, r.replay)
	for polls := 0; err == nil; polls++ {
		latest := Open(ctx, h.stateDir)
		d, getErr := latest.Get(id, false)
		// A process that does not answer may not have saved the replay yet.
		unsaved := getErr != nil && len(latest.Errors) > 0
		if !unsaved && d.IsSettled() && ctx.Err() == nil {
			return d, getErr
		}
		err = retry.Sleep(ctx, retry.Delay(time.Millisecond, maxPollInterval, polls))
	}
	return Detail{}, err
}

// IsForward reports whether one of the user's commands forwards a port of localhost to a pod.
func (h *History) IsForward(port uint16) bool { return localapi.IsForward(h.stateDir, port) }

// replayFromHere is like [History.ReplayTo]. It needs the Network, Address and Dial of to.
func (h *History) replayFromHere(ctx context.Context, req replayRequest, to capture.Origin) (Detail, error) {
	if h.Detach != nil {
		e, err := req.loadFor(h.archive, to)
		if err != nil {
			return Detail{}, err
		}
		return h.replayDetached(ctx, e)
	}
	s := h.NewSender()
	defer s.Close()
	e, err := s.send(ctx, req, to)
	if err != nil {
		return Detail{}, err
	}
	d := s.describe(e)
	return d, s.Keep(d)
}

// replayDetached sends e for [History.Detach]. Meanwhile, it is a process that a History can ask for the response so far.
func (h *History) replayDetached(ctx context.Context, e *capture.Exchange) (Detail, error) {
	mux := http.NewServeMux()
	s, stopSaving := register(mux, Config{
		StateDir: h.stateDir, Store: &capture.Store{Cluster: e.Cluster},
		Origins: func() []capture.Origin { return nil },
		Warn:    func(error) {}, // each History gets the error of its own attempt to save
	})
	stopSaving = sync.OnceFunc(stopSaving)
	stopServing, err := localapi.Serve(h.stateDir, mux)
	if err != nil {
		stopSaving()
		return Detail{}, err
	}
	stop := func() { stopSaving(); stopServing() }
	number, err := s.startReplay(ctx, e)
	if err != nil {
		stop()
		return Detail{}, err
	}
	h.Detach(func(ctx context.Context) {
		defer stop()
		defer context.AfterFunc(ctx, stopSaving)()
		_ = s.replays.Wait() // they return no errors
	})
	return (&Run{saver: s.saver}).get(number)
}

// podNetwork is the Network of a replay to a session or a workload, whose Address means nothing on this machine.
const podNetwork = "pod"

// SentTo returns the address of a replay that the user has sent to one, as for [History.ReplayTo], or else "".
func (d Detail) SentTo() string {
	switch e := d.exchange; {
	case e.ReplayOf == "" || e.Intercept != "" || e.Network == podNetwork:
		return ""
	case e.Network == "unix":
		return "unix:" + e.Address
	default:
		return e.Address
	}
}

// podPortOrigin leads to the port of d on the localhost of a session, which dial reaches.
func podPortOrigin(d capture.Destination, dial dialFunc) capture.Origin {
	address := fmt.Sprint("localhost:", d.Port)
	return capture.Origin{Destination: d, Network: podNetwork, Address: address, Dial: func(ctx context.Context) (net.Conn, error) {
		conn, err := dial(ctx, "tcp", address)
		if errors.Is(err, sockutil.ErrConnRefused) {
			return nil, errs.Errorf(codes.FailedPrecondition, "nothing is listening on %s", address).
				WithHint("start your program in the session: trivet exec %s -n %s -- COMMAND; "+
					"if it listens on another port, add --to PORT to the replay",
					errs.ShellQuote(d.Workload), errs.ShellQuote(d.Namespace))
		}
		return conn, err
	}}
}

// ParseAddress returns the Network, Address and Dial for PORT, HOST:PORT or unix:PATH.
func ParseAddress(address string) (o capture.Origin, _ error) {
	o.Network, o.Address = "tcp", strings.TrimSuffix(strings.TrimPrefix(address, "http://"), "/")
	if path, ok := strings.CutPrefix(address, "unix:"); ok {
		o.Network, o.Address = "unix", path
	} else if _, err := strconv.ParseUint(strings.TrimPrefix(address, ":"), 10, 16); err == nil {
		o.Address = "localhost:" + strings.TrimPrefix(address, ":")
	} else if _, _, err := net.SplitHostPort(o.Address); err != nil || strings.Contains(o.Address, "/") {
		return o, errs.Errorf(codes.InvalidArgument, "invalid address %q", address).
			WithHint("use PORT, HOST:PORT or unix:PATH of a server without TLS")
	}
	network, address := o.Network, o.Address
	o.Dial = func(ctx context.Context) (net.Conn, error) {
		conn, err := new(net.Dialer).DialContext(ctx, network, address)
		if err != nil {
			return nil, errs.Errorf(codes.FailedPrecondition, "%w", err).WithHint("start your program on %s first", address)
		}
		return conn, nil
	}
	return o, nil
}
