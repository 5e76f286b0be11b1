package agent

import (
	"github.com/prometheus/client_golang/prometheus"

	"trivet/internal/existing"
	"trivet/node/traffic/sourceip"
	"trivet/node/traffic/udp"
	"trivet/tunnel"
)

// outcome is what became of a stolen connection.
type outcome string

const (
	outTunnel outcome = "tunnel"
	outApp    outcome = "app"
	outReset  outcome = "reset"
)

// reason says why.
type reason string

const (
	// Tunnelled.
	whyClean       reason = "clean"
	whyInterrupted reason = "interrupted"
	// To the app.
	whyNoIntercept reason = "no_intercept"
	whyNoAnswer    reason = "manager_unknown"
	whyOwnerAway   reason = "owner_away"
	whyRefused     reason = "tunnel_refused"
	whyHeldLimit   reason = "held_limit"
	// Reset.
	whyRejected    reason = "dial_rejected"
	whyReplaced    reason = "replaced_app"
	whyNoApp       reason = "app_unreachable"
	whyOpenLimit   reason = "open_limit"
	whyStopping    reason = "stopping"
	whyAgentFailed reason = "internal_error"
)

// ways lists every outcome with its reasons, so that a series is there before
// the first connection.
var ways = map[outcome][]reason{
	outTunnel: {whyClean, whyInterrupted},
	outApp:    {whyNoIntercept, whyNoAnswer, whyOwnerAway, whyRefused, whyHeldLimit},
	outReset:  {whyRejected, whyReplaced, whyNoApp, whyOpenLimit, whyStopping, whyAgentFailed},
}

// Metrics count what agents and their connections do. They are registered by
// whoever makes them.
type Metrics struct {
	connections *prometheus.CounterVec
	open, held  prometheus.Gauge
	retries     prometheus.Counter
	reviews     *prometheus.CounterVec
	hidden      *prometheus.CounterVec
	existing    *prometheus.CounterVec
	armed       prometheus.Gauge
	armFailures prometheus.Counter
	arrivals    *prometheus.CounterVec
	sessions    prometheus.Gauge
	// dialsDropped counts requests to connect from a pod that found no room.
	dialsDropped    prometheus.Counter
	serviceFailures prometheus.Counter
	reg             prometheus.Registerer
	bytes           *tunnel.Counters
	datagrams       *udp.Counters
}

// NewMetrics makes the metrics and registers them.
func NewMetrics(reg prometheus.Registerer) *Metrics {
	counter := func(name, help string) prometheus.Counter {
		return prometheus.NewCounter(prometheus.CounterOpts{Name: name, Help: help})
	}
	vec := func(name, help string, labels ...string) *prometheus.CounterVec {
		return prometheus.NewCounterVec(prometheus.CounterOpts{Name: name, Help: help}, labels)
	}
	gauge := func(name, help string) prometheus.Gauge {
		return prometheus.NewGauge(prometheus.GaugeOpts{Name: name, Help: help})
	}
	m := &Metrics{
		connections: vec("trivet_node_connections_total",
			"Stolen connections by what became of them (tunnel, app, reset) and why.", "outcome", "reason"),
		open:    gauge("trivet_node_connections_open", "Stolen connections that have not ended."),
		held:    gauge("trivet_node_connections_held", "Stolen connections that wait for the owner's end of a tunnel."),
		retries: counter("trivet_node_tunnel_retries_total", "Attempts to open a tunnel after one that failed."),
		hidden: vec("trivet_node_visitors_hidden_total",
			"Connections that went on to an app which could not be shown the visitor's address, by reason.", "reason"),
		existing: vec("trivet_node_existing_ended_total",
			"Connections of visitors with an app that were ended because an intercept asked for it, by mode.", "mode"),
		reviews: vec("trivet_node_reviews_total", "Reviews of intercepts by disposition.", "disposition"),
		armed:   gauge("trivet_node_ports_armed", "Ports whose new connections are stolen."),
		armFailures: counter("trivet_node_arm_failures_total",
			"Times that a port could not be armed, or a pod not be attached to."),
		arrivals: vec("trivet_node_agent_sessions_total",
			"Agent sessions by how they came about (arrive, reconnect).", "how"),
		sessions: gauge("trivet_node_agents_connected", "Agents whose session is held by a server."),
		dialsDropped: counter("trivet_node_dial_requests_dropped_total",
			"Requests of the manager to connect from a pod that found too many under way."),
		serviceFailures: counter("trivet_node_agent_service_failures_total",
			"Times that the agent service could not listen in a pod, or stopped doing so."),
		reg:   reg,
		bytes: &tunnel.Counters{}, datagrams: &udp.Counters{},
	}
	bytes := func(direction string, load func() uint64) prometheus.Collector {
		return prometheus.NewCounterFunc(prometheus.CounterOpts{
			Name:        "trivet_node_tunnel_bytes_total",
			Help:        "Bytes that tunnels carried, to the owners of intercepts and back to visitors.",
			ConstLabels: prometheus.Labels{"direction": direction},
		}, func() float64 { return float64(load()) })
	}
	for result, load := range map[string]func() uint64{
		"received": m.datagrams.Received.Load, "answered": m.datagrams.Answered.Load, "no_flow": m.datagrams.NoFlow.Load,
		"no_room": m.datagrams.NoRoom.Load, "unsent": m.datagrams.Unsent.Load,
	} {
		reg.MustRegister(prometheus.NewCounterFunc(prometheus.CounterOpts{
			Name: "trivet_node_datagrams_total",
			Help: "Datagrams of intercepted UDP ports by what became of them: received or answered; dropped because there were " +
				"too many flows or too much waited, or because the answer could not be sent.",
			ConstLabels: prometheus.Labels{"result": result},
		}, func() float64 { return float64(load()) }))
	}
	reg.MustRegister(prometheus.NewCounterFunc(prometheus.CounterOpts{
		Name: "trivet_node_flows_displaced_total",
		Help: "Flows of datagrams that were quiet and made room for new ones.",
	}, func() float64 { return float64(m.datagrams.Displaced.Load()) }))
	reg.MustRegister(m.connections, m.open, m.held, m.retries, m.reviews, m.hidden, m.existing, m.armed, m.armFailures, m.arrivals,
		m.sessions, m.dialsDropped, m.serviceFailures, bytes("to_owner", m.bytes.Out.Load), bytes("to_visitor", m.bytes.In.Load))
	for _, mode := range []existing.Mode{existing.Drain, existing.Kill} {
		m.existing.WithLabelValues(string(mode))
	}
	for _, why := range sourceip.Reasons() {
		m.hidden.WithLabelValues(why)
	}
	for out, reasons := range ways {
		for _, why := range reasons {
			m.connections.WithLabelValues(string(out), string(why))
		}
	}
	return m
}

// follow shows what clients have open from pods.
func (m *Metrics) follow(d *tunnel.Dialer) {
	gauge := func(name, help string, load func(tunnel.DialerStats) float64) {
		m.reg.MustRegister(prometheus.NewGaugeFunc(prometheus.GaugeOpts{Name: name, Help: help}, func() float64 { return load(d.Stats()) }))
	}
	count := func(name, help, label, value string, load func(tunnel.DialerStats) uint64) {
		m.reg.MustRegister(prometheus.NewCounterFunc(prometheus.CounterOpts{
			Name: name, Help: help, ConstLabels: prometheus.Labels{label: value},
		}, func() float64 { return float64(load(d.Stats())) }))
	}
	gauge("trivet_node_outbound_connections", "Connections of clients from pods that are open now.",
		func(s tunnel.DialerStats) float64 { return float64(s.Open) })
	const dials, bytes = "trivet_node_outbound_dials_total", "trivet_node_outbound_bytes_total"
	const dialsHelp, bytesHelp = "Connections that clients wanted from pods, by outcome.", "Bytes of connections of clients from pods."
	count(dials, dialsHelp, "outcome", "reached", func(s tunnel.DialerStats) uint64 { return s.Reached })
	count(dials, dialsHelp, "outcome", "failed", func(s tunnel.DialerStats) uint64 { return s.Failed })
	count(dials, dialsHelp, "outcome", "refused", func(s tunnel.DialerStats) uint64 { return s.Refused })
	count(bytes, bytesHelp, "direction", "to_client", func(s tunnel.DialerStats) uint64 { return s.ToPeers })
	count(bytes, bytesHelp, "direction", "from_client", func(s tunnel.DialerStats) uint64 { return s.FromPeers })
}

func (m *Metrics) ended(out outcome, why reason) {
	m.connections.WithLabelValues(string(out), string(why)).Inc()
}
