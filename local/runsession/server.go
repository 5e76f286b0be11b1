package runsession

import (
	"context"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"sync"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/notify"
	"trivet/local/network/sidecar"
	"trivet/local/runsession/localapi"
)

// maxWarnings is the number of warnings that are kept for commands that have not read
// them. The oldest is dropped; all are in the session's own output.
const maxWarnings = 64

var errEnding = errs.Errorf(codes.FailedPrecondition, "the session is ending").WithHint("start another with trivet run --detach")

var (
	infoMethod = localapi.Method[struct{}, Info]("/info")
	joinMethod = localapi.Method[struct{}, joinReply]("/join")
	// holdMethod lasts while a command runs, and keeps the session from ending before it.
	holdMethod = localapi.Method[struct{}, struct{}]("/hold")
	newsMethod = localapi.Method[newsRequest, news]("/news")
	stopMethod = localapi.Method[struct{}, struct{}]("/stop")
	// namesMethod exists only in a session with Setup.ClusterNames.
	namesMethod = localapi.Method[struct{}, []string]("/names")
	// updateMethod exists only in a session for containers.
	updateMethod = localapi.Method[sidecar.Change, struct{}]("/update")
)

type (
	joinReply struct {
		Setup Setup
		// Next is the number of the next warning.
		Next int
	}
	newsRequest struct {
		// From is the number of the first warning to return.
		From int
		// Wait delays the reply until there is a warning or the session is ending.
		Wait bool
	}
	news struct {
		Warnings []*errs.Error
		Next     int
		Ending   bool
		// Failure is set if the session is ending because of an error.
		Failure *errs.Error
	}
)

// apiDir keeps sessions apart from the processes that serve captured requests.
func apiDir(stateDir string) string { return filepath.Join(stateDir, "exec") }

// A Server offers one session. It is safe for concurrent use.
type Server struct {
	stopServing func() // nil unless Serve has succeeded
	closed      chan struct{}
	result      error // set before closed is closed

	mu sync.Mutex
	// The following are guarded by mu. changed is broadcast at every change.
	changed  notify.Signal
	warnings []*errs.Error
	next     int
	commands int // calls of hold in progress
	ending   bool
	failure  *errs.Error // nil unless ending
}

// NewServer returns a Server that is not yet visible. The caller must close it.
func NewServer() *Server {
	return &Server{closed: make(chan struct{})}
}

// Serve makes the session visible. It calls onStop when a user asks the session to end.
func (s *Server) Serve(stateDir string, info Info, setup Setup, onStop func()) (err error) {
	info.Pid = os.Getpid()
	mux := http.NewServeMux()
	infoMethod.Handle(mux, func(context.Context, struct{}) (Info, error) { return info, nil })
	joinMethod.Handle(mux, func(ctx context.Context, _ struct{}) (joinReply, error) {
		s.mu.Lock()
		reply := joinReply{setup, s.next} // the command gets the warnings of Refresh
		s.mu.Unlock()
		var err error
		if setup.Refresh != nil {
			err = setup.Refresh(ctx, &reply.Setup)
		}
		s.mu.Lock()
		defer s.mu.Unlock()
		if s.ending {
			return joinReply{}, errEnding
		}
		return reply, err
	})
	holdMethod.Handle(mux, func(ctx context.Context, _ struct{}) (struct{}, error) {
		s.change(func() { s.commands++ })
		defer s.change(func() { s.commands-- })
		<-ctx.Done()
		return struct{}{}, nil
	})
	newsMethod.Handle(mux, func(ctx context.Context, req newsRequest) (n news, _ error) {
		s.await(ctx, func() bool {
			unread := min(max(s.next-req.From, 0), len(s.warnings))
			n = news{slices.Clone(s.warnings[len(s.warnings)-unread:]), s.next, s.ending, s.failure}
			return unread > 0 || s.ending || !req.Wait
		})
		return n, nil
	})
	stopMethod.Handle(mux, func(context.Context, struct{}) (struct{}, error) {
		s.change(func() { s.ending = true })
		onStop()
		<-s.closed
		return struct{}{}, s.result
	})
	if setup.ClusterNames != nil {
		namesMethod.Handle(mux, func(context.Context, struct{}) ([]string, error) { return setup.ClusterNames(), nil })
	}
	if c := setup.Containers; c != nil {
		updateMethod.Handle(mux, func(ctx context.Context, change sidecar.Change) (struct{}, error) {
			return struct{}{}, c.Update(ctx, change)
		})
	}
	s.stopServing, err = localapi.Serve(apiDir(stateDir), mux)
	return err
}

// Warn passes a warning to the commands that have joined.
func (s *Server) Warn(warning *errs.Error) {
	s.change(func() {
		s.warnings = append(s.warnings[max(len(s.warnings)+1-maxWarnings, 0):], warning)
		s.next++
	})
}

// EndCommands tells the commands that have joined to stop, and waits for them or for ctx.
// failure, unless it is nil, becomes the cause of each [Member.Ending].
func (s *Server) EndCommands(ctx context.Context, failure error) {
	s.change(func() { s.ending, s.failure = true, errs.From(failure) })
	s.await(ctx, func() bool { return s.commands == 0 })
}

// Close ends the session, whose resources must have been released. [Session.Stop] returns result.
func (s *Server) Close(result error) {
	s.result = result
	close(s.closed)
	if s.stopServing != nil {
		s.stopServing()
	}
}

func (s *Server) change(f func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	f()
	s.changed.Broadcast()
}

// await returns once done, which runs under s.mu, is true or ctx has ended.
func (s *Server) await(ctx context.Context, done func() bool) {
	for ctx.Err() == nil {
		s.mu.Lock()
		ok, changed := done(), s.changed.Next()
		s.mu.Unlock()
		if ok {
			return
		}
		select {
		case <-changed:
		case <-ctx.Done():
		}
	}
}
