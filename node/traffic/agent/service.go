package agent

import (
	"context"
	"time"

	"trivet/internal/retry"
	"trivet/node/traffic/agent/agentapi"
	"trivet/node/traffic/podnet"
	"trivet/node/workload"
)

// serviceMin and serviceMax bound the backoff between attempts to listen in a pod.
const (
	serviceMin = 200 * time.Millisecond
	serviceMax = 10 * time.Second
)

// servicePort returns port, or 0 if pod has no network namespace of its own.
func servicePort(pod *workload.Pod, port uint16) uint16 {
	if !podnet.Of(pod).HasNamespace() {
		return 0
	}
	return port
}

// newService returns the pod's agent service, or nil if it is disabled.
func (a *Agent) newService() *agentapi.Service {
	if servicePort(a.cfg.Pod, a.cfg.ServicePort) == 0 {
		return nil
	}
	return agentapi.New(agentapi.Config{
		Network: podnet.Of(a.cfg.Pod), Version: a.cfg.Version, Clients: agentapi.NewAdmitter(a.cfg.Pool, a.cfg.Pod.UID),
		Dialer: a.cfg.Forwarder.Dialer(), Logger: a.cfg.Logger,
	})
}

// serveClients runs service until ctx is done, then leaves its open tunnels to the
// forwarder.
func (a *Agent) serveClients(ctx context.Context, service *agentapi.Service) {
	defer a.cfg.Forwarder.DrainService(service)
	backoff := retry.Backoff{Min: serviceMin, Max: serviceMax}
	network := podnet.Of(a.cfg.Pod)
	for ctx.Err() == nil {
		ln, err := network.Listen(ctx, a.cfg.ServicePort)
		if err == nil {
			a.cfg.Logger.Info("agent service listening", "port", a.cfg.ServicePort)
			err = service.Serve(ctx, ln)
		}
		if err != nil && ctx.Err() == nil {
			a.cfg.Metrics.serviceFailures.Inc()
			a.cfg.Logger.Warn("agent service failed; retrying", "port", a.cfg.ServicePort, "err", err)
		}
		if backoff.Wait(ctx) != nil {
			return
		}
	}
}
