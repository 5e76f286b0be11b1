package agent

import (
	"context"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/node/control"
	"trivet/node/traffic/agent/agentapi"
	"trivet/node/traffic/podnet"
	"trivet/node/workload"
	"trivet/tunnel"
)

// errStopped is what a client sees of a tunnel whose connection was given up.
var errStopped = errs.New(codes.Unavailable, agentapi.ReasonStopping, "the agent has given the connection up")

// serviceMin and serviceMax are the wait before the next attempt to listen in a
// pod.
const (
	serviceMin = 200 * time.Millisecond
	serviceMax = 10 * time.Second
)

// servicePort is where the agent of a pod serves clients; 0: nowhere, because
// nobody asked for it or the pod has no network of its own.
func servicePort(pod *workload.Pod, port uint16) uint16 {
	if !podnet.Of(pod).Own() {
		return 0
	}
	return port
}

// newService makes the agent service of the pod; nil without a port.
func (a *Agent) newService() *agentapi.Service {
	if servicePort(a.cfg.Pod, a.cfg.ServicePort) == 0 {
		return nil
	}
	return agentapi.New(agentapi.Config{
		Network: podnet.Of(a.cfg.Pod), Version: a.cfg.Version, Clients: agentapi.NewAdmitter(a.cfg.Pool, a.cfg.Pod.UID),
		Dialer: a.cfg.Tunnels.dialer, Logger: a.cfg.Logger,
	})
}

// serveClients serves clients in the pod until ctx ends. Their tunnels go on with
// those of visitors.
func (a *Agent) serveClients(ctx context.Context, service *agentapi.Service) {
	defer a.cfg.Tunnels.finish(service)
	backoff := control.Backoff{Min: serviceMin, Max: serviceMax}
	network := podnet.Of(a.cfg.Pod)
	for ctx.Err() == nil {
		ln, err := network.Listen(ctx, a.cfg.ServicePort)
		if err == nil {
			a.cfg.Logger.Info("agent serves clients in its pod", "port", a.cfg.ServicePort)
			err = service.Serve(ctx, ln)
		}
		if err != nil && ctx.Err() == nil {
			a.cfg.Metrics.serviceFailures.Inc()
			a.cfg.Logger.Warn("clients are not served in the pod", "port", a.cfg.ServicePort, "err", err)
		}
		if backoff.Wait(ctx) != nil {
			return
		}
	}
}

// ask has the owner of an intercept dial, if it is connected to this agent.
func (a *attached) ask(ctx context.Context, client string, info tunnel.StreamInfo) (*agentapi.Answer, error) {
	if a.service == nil {
		return nil, agentapi.ErrNotHere
	}
	return a.service.Ask(ctx, client, info)
}
