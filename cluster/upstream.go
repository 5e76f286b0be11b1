//go:build linux

package cluster

import (
	"fmt"
	"net"
	"strconv"

	"trivet/cluster/auth/roles"
	"trivet/cluster/kubernetes/rbac"
	"trivet/cluster/upstream/telepresence"
	"trivet/internal/auth/pattern"
)

// Upstream configures the optional plaintext port for upstream Telepresence and
// Tricorder peers, which have no certificates.
type Upstream struct {
	Listen       string   `json:"listen,omitempty" doc:"Plaintext listen address for upstream clients and agents, which have no trivet certificates. If empty, the listener is disabled."`
	Clients      bool     `json:"clients,omitempty" doc:"Accept upstream Telepresence clients."`
	Agents       bool     `json:"agents,omitempty" doc:"Accept upstream Telepresence agents."`
	Modules      bool     `json:"modules,omitempty" doc:"Accept upstream Tricorder agents."`
	Namespaces   []string `json:"namespaces,omitempty" doc:"Namespaces that Telepresence clients and agents can access. '*' allows all namespaces. On Kubernetes, the list must not contain '*' or trivet's own namespace."`
	RequireToken bool     `json:"requireToken,omitempty" doc:"Reject Telepresence clients that send no Kubernetes bearer token. Requires Kubernetes."`
	AllowReplace bool     `json:"allowReplace,omitempty" doc:"Let Telepresence clients that send no Kubernetes token run 'telepresence replace', which pauses a container. If a trivet access policy matches the request, that policy decides instead."`
}

func (c Upstream) validate(k *Kubernetes) []error {
	if c.Listen == "" {
		return nil
	}
	var problems []error
	addf := func(format string, args ...any) {
		problems = append(problems, fmt.Errorf("upstream: "+format, args...))
	}
	if _, _, err := net.SplitHostPort(c.Listen); err != nil {
		addf("listen %q is not host:port: %w", c.Listen, err)
	}
	if !c.Clients && !c.Agents && !c.Modules {
		addf("enable at least one of clients, agents and modules")
	}
	// Only Telepresence peers are confined to namespaces.
	if (c.Clients || c.Agents) && len(c.Namespaces) == 0 {
		addf(`namespaces is empty; use "*" to allow all`)
	}
	if err := pattern.CheckNamespaceNames(c.Namespaces); err != nil {
		addf("namespaces: %w", err)
	}
	if k != nil && c.confinement().Allows(k.Namespace) {
		// Peers without certificates must not reach the servers' own pods.
		addf(`namespaces must not contain "*" or trivet's own namespace %q`, k.Namespace)
	}
	if k == nil && c.RequireToken {
		addf("requireToken needs Kubernetes")
	}
	return problems
}

// confinement returns the permissions of upstream peers, or nil if the port is
// disabled.
func (c Upstream) confinement() *roles.Confinement {
	if c.Listen == "" {
		return nil
	}
	return &roles.Confinement{
		Clients:      c.Clients,
		Agents:       c.Agents,
		Modules:      c.Modules,
		Namespaces:   c.Namespaces,
		AllowReplace: c.AllowReplace,
	}
}

// upstreamService is the Service at which upstream Telepresence peers expect the manager.
const upstreamService = "traffic-manager"

// managerEndpoint returns the address that the server reports to upstream peers.
func (s *Server) managerEndpoint() telepresence.Endpoint {
	// Both addresses have been validated.
	host, port, _ := net.SplitHostPort(s.cfg.Advertise)
	if ln := s.ports.Upstream; ln != nil {
		_, port, _ = net.SplitHostPort(ln.Addr().String())
	}
	e := telepresence.Endpoint{Host: host}
	e.Port, _ = strconv.Atoi(port)
	if k := s.cfg.Kubernetes; k != nil {
		e.Host, e.PodIP = upstreamService+"."+k.Namespace, k.PodIP
	}
	return e
}

func (s *Server) newUpstreamGuard(svc *services) *roles.UpstreamGuard {
	g := roles.NewUpstreamGuard(s.cfg.Upstream.confinement(), s.local.Identity.Cluster, s.log)
	svc.metrics.MustRegister(collector(func(e emitter) { e.denied("upstream", g.Denials()) }))
	if k := s.cfg.Kubernetes; k != nil {
		g.ReviewToken, g.RequireToken = rbac.NewTokens(k.Client).Review, s.cfg.Upstream.RequireToken
	}
	return g
}
