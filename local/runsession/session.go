package runsession

import (
	"context"
	"errors"
	"sync"
	"time"

	"trivet/internal/errs"
	"trivet/internal/timing/retry"
	"trivet/local/files"
	"trivet/local/network/sidecar"
	"trivet/local/runsession/localapi"
)

const (
	// exitInterval is the time between checks whether a session that has stopped is gone.
	exitInterval = 10 * time.Millisecond
	// leaveTimeout limits the wait for the last warnings, in case the session is suspended.
	leaveTimeout = 2 * time.Second
)

// Info describes a session.
type Info struct {
	// Pid is the ID of the process that holds the session.
	Pid int `json:"pid"`
	// Workloads have the form NAME, without a kind. The first, which is in Namespace,
	// supplies the network and the environment.
	Namespace string   `json:"namespace"`
	Workloads []string `json:"workloads"`
	// Cluster is [trivet/client.Context.DescribeCluster].
	Cluster string `json:"cluster,omitempty"`
	// Dir and Started say where and when the session was started.
	Dir     string    `json:"dir,omitempty"`
	Started time.Time `json:"started,omitzero"`
	// Settings is equal for sessions that were started in the same way.
	Settings string `json:"settings,omitempty"`
	// Log is empty unless the session is detached.
	Log string `json:"log,omitempty"`
}

// A Setup holds the settings that a command needs to run as if it were in the pod.
type Setup struct {
	Env files.Environment
	// Pod is the name of the pod that Env comes from.
	Pod string
	// Refresh, if set, updates a copy of the Setup for each command that joins.
	Refresh func(context.Context, *Setup) error `json:"-"`
	// Sandbox is the directory of the session's sandbox, or empty if it has none.
	Sandbox string
	// Containers is set if the session is for containers, and for nothing else.
	Containers *sidecar.RunSession
	// ClusterNames, if not nil, returns what the command must reach without the user's HTTP proxy.
	ClusterNames func() []string `json:"-"`
}

// A Session is one that another process holds.
type Session struct {
	Info
	dir, process string
}

// List returns the user's sessions, and an error for the sessions that have not answered.
// stateDir is the CLI's state directory.
func List(ctx context.Context, stateDir string) (sessions []*Session, err error) {
	dir := apiDir(stateDir)
	replies, err := infoMethod.CallAll(ctx, dir, struct{}{})
	for _, r := range replies {
		if r.Err != nil {
			err = errors.Join(err, r.Err)
		} else {
			sessions = append(sessions, &Session{r.Value, dir, r.Process})
		}
	}
	return sessions, err
}

// A Member is the place of one command in a session.
type Member struct {
	Setup
	// Ending is canceled when the command must stop, because the session is ending or
	// its process has died. If the session has failed, the cause is its error.
	Ending context.Context

	leave context.CancelFunc
	wg    sync.WaitGroup
}

// Join returns a Member, which the caller must close once its command has exited. Until
// then, warn receives the session's warnings. ctx applies only until Join returns.
func (s *Session) Join(ctx context.Context, warn func(error)) (*Member, error) {
	joined, err := joinMethod.Call(ctx, s.dir, s.process, struct{}{})
	if errs.Reason(err) == localapi.ReasonGone {
		err = errEnding
	}
	if err != nil {
		return nil, err
	}
	joined.Setup.ClusterNames = func() []string {
		names, _ := namesMethod.Call(context.WithoutCancel(ctx), s.dir, s.process, struct{}{}) // if the session is gone, the command ends
		return names
	}
	if c := joined.Setup.Containers; c != nil {
		c.Update = func(ctx context.Context, change sidecar.Change) error {
			_, err := updateMethod.Call(ctx, s.dir, s.process, change)
			return err
		}
	}
	ctx, leave := context.WithCancel(context.WithoutCancel(ctx))
	ending, end := context.WithCancelCause(ctx)
	m := &Member{Setup: joined.Setup, Ending: ending, leave: leave}
	m.wg.Go(func() { _, _ = holdMethod.Call(ctx, s.dir, s.process, struct{}{}) }) // the next call notices a failure too
	m.wg.Go(func() {
		defer end(nil)
		next := joined.Next
		relay := func(ctx context.Context, wait bool) (more bool) {
			n, err := newsMethod.Call(ctx, s.dir, s.process, newsRequest{From: next, Wait: wait})
			for _, warning := range n.Warnings {
				warn(warning)
			}
			if n.Failure != nil {
				end(n.Failure)
			}
			next = max(next, n.Next)
			return err == nil && !n.Ending
		}
		for relay(ctx, true) {
		}
		// The last warning often says why the command has exited.
		if ctx.Err() != nil {
			ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), leaveTimeout)
			defer cancel()
			relay(ctx, false)
		}
	})
	return m, nil
}

// Close leaves the session.
func (m *Member) Close() {
	m.leave()
	m.wg.Wait()
}

// Stop ends the session and its commands, and returns when it has released all its resources.
func (s *Session) Stop(ctx context.Context) error {
	_, result := stopMethod.Call(ctx, s.dir, s.process, struct{}{})
	if errs.Reason(result) == localapi.ReasonGone {
		return nil
	}
	// The socket goes last.
	for {
		if _, err := infoMethod.Call(ctx, s.dir, s.process, struct{}{}); errs.Reason(err) == localapi.ReasonGone {
			return result
		}
		if err := retry.Sleep(ctx, exitInterval); err != nil {
			return err
		}
	}
}
