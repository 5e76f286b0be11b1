//go:build linux

package agent

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/actor"
	"trivet/internal/errs"
	"trivet/internal/rpc/serverpool"
	"trivet/internal/runtime/panics"
	"trivet/node/traffic/upstreamagent"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/proto/trivet/node/v1/nodesvc"
)

const (
	// heartbeatInterval allows two lost heartbeats within the manager's 70 s session
	// timeout.
	heartbeatInterval = 20 * time.Second
	// callTimeout bounds a request. It exceeds the five seconds for which a leaderless
	// server holds writes.
	callTimeout = 15 * time.Second
	// endTimeout bounds each wait for the manager while the agent is leaving.
	endTimeout = time.Second
)

// runSession maintains the agent's session, on any server, until ctx is done. It ends the
// session only if the cause is errLeaving.
func (a *Agent) runSession(ctx context.Context, upstream *upstreamagent.Pod, self actor.Ref[message]) {
	a.cfg.Pool.RunStream(ctx, "agent "+a.cfg.Pod.Name, func(attempt context.Context, server *serverpool.Conn) error {
		// Push fails only if ctx is done, and sessionEnded then follows.
		defer func() { _ = self.Push(ctx, connected(false)) }()
		return a.serveSession(attempt, server, upstream, func() { _ = self.Push(ctx, connected(true)) })
	})
	<-ctx.Done() // RunStream also returns if the pool is closed
	if errors.Is(context.Cause(ctx), errLeaving) {
		a.endSession(context.WithoutCancel(ctx))
	}
}

// serveSession registers the agent at server and serves its streams until one fails.
func (a *Agent) serveSession(ctx context.Context, server *serverpool.Conn, upstream *upstreamagent.Pod, onRegistered func()) error {
	streamCtx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	defer cancel()
	clients, changed := upstream.DialClients()
	var stream nodesvc.NodeControl_ServeAgentClient
	id := a.session.get()
	open := func(agent *nodev1.Agent) (err error) {
		// An abandoned registration could leave a session whose ID the agent does not know,
		// so it gets endTimeout to finish.
		timeout := time.AfterFunc(callTimeout, cancel)
		defer timeout.Stop()
		defer context.AfterFunc(ctx, func() { timeout.Reset(endTimeout) })()
		stream, id, err = register(streamCtx, server, &nodev1.AgentReport{Agent: agent, SessionId: a.session.get(), DialClients: clients})
		return err
	}
	// Resuming needs no description, which is large.
	var err error
	if id != "" {
		err = open(nil)
	}
	// There is no session yet, or the manager has ended it.
	if a.session.get() == "" || errs.Code(err) == codes.NotFound {
		err = open(a.describe(upstream))
	}
	if err != nil {
		return fmt.Errorf("register agent: %w", err)
	}
	a.session.swap(id)
	a.cfg.Logger.Info("agent session established", "server", server.Server, "session", id)
	onRegistered()

	// If a helper hangs, the manager ends the session, and stopping the helpers is then the work that does not end.
	step, end := actor.Step(ctx, "end the session")
	defer end()
	ctx, fail := context.WithCancelCause(ctx)
	context.AfterFunc(ctx, cancel)
	helpers := panics.Group{Cancel: func() { fail(nil) }}
	defer helpers.Stop()
	defer actor.AllowStall(step)()
	helpers.Go(func() { fail(upstream.WatchDials(ctx, server, id)) })
	helpers.Go(func() {
		for {
			select {
			case <-time.After(heartbeatInterval):
			case <-changed:
			case <-ctx.Done():
				return
			}
			clients, changed = upstream.DialClients()
			_ = stream.Send(&nodev1.AgentReport{DialClients: clients}) // Recv returns the cause of a failure
		}
	})
	for {
		if _, err := stream.Recv(); err != nil {
			return cmp.Or(context.Cause(ctx), err)
		}
	}
}

// register opens a session stream and returns it with the session's ID.
func register(
	ctx context.Context, server *serverpool.Conn, first *nodev1.AgentReport,
) (nodesvc.NodeControl_ServeAgentClient, string, error) {
	stream, err := nodesvc.NewNodeControlClient(server).ServeAgent(ctx)
	if err != nil {
		return nil, "", err
	}
	// After io.EOF, Recv returns the cause.
	if err := stream.Send(first); err != nil && !errors.Is(err, io.EOF) {
		return nil, "", err
	}
	session, err := stream.Recv()
	return stream, session.GetId(), err
}

// describe returns the agent's registration.
func (a *Agent) describe(upstream *upstreamagent.Pod) *nodev1.Agent {
	pod := a.cfg.Pod
	agent := &nodev1.Agent{
		Namespace: pod.Namespace, Workload: pod.Workload, Kind: pod.Kind,
		PodName: pod.Name, PodUid: pod.UID, PodIp: pod.IP.String(),
		ApiPort: int32(upstream.APIPort()), SftpPort: int32(upstreamagent.SFTPPort(pod)),
		Containers: map[string]*nodev1.ContainerExport{},
	}
	budget := maxEnvironment
	for _, c := range pod.Containers {
		export, err := exportContainer(pod, c, &budget)
		if err != nil {
			a.cfg.Logger.Warn("environment is incomplete", "container", c.Name, "err", err)
		}
		agent.Containers[c.Name] = export
	}
	return agent
}

// endSession ends the session, if there is one. If that fails, the session expires.
func (a *Agent) endSession(ctx context.Context) {
	id := a.session.swap("")
	if id == "" {
		return
	}
	if err := requestEnd(ctx, &a.cfg, id); err != nil {
		a.cfg.Logger.Debug("failed to end agent session", "session", id, "err", err)
	}
}

func requestEnd(ctx context.Context, cfg *Config, session string) error {
	ctx, cancel := context.WithTimeout(ctx, endTimeout)
	defer cancel()
	_, err := nodesvc.NewNodeControlClient(cfg.Pool).EndAgent(ctx, &nodev1.EndAgentRequest{SessionId: session})
	return err
}
