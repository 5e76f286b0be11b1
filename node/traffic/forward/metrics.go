//go:build linux

package forward

import (
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"trivet/node/traffic/drops"
	"trivet/node/traffic/httproute"
	"trivet/node/traffic/sourceip"
	"trivet/node/traffic/tap"
	"trivet/node/traffic/udp"
	"trivet/tunnel"
)

// outcome is the metric label for where a stolen connection ended up.
type outcome string

const (
	outcomeTunnel outcome = "tunnel"
	outcomeApp    outcome = "app"
	outcomeReset  outcome = "reset"
	// outcomeRouted is a connection that was routed per request. Its legs are counted too.
	outcomeRouted outcome = "routed"
)

// reason is the metric label that explains an outcome.
type reason string

const (
	reasonClean          reason = "clean"
	reasonInterrupted    reason = "interrupted"
	reasonNoIntercept    reason = "no_intercept"
	reasonRoutesUnknown  reason = "manager_unknown"
	reasonOwnerAway      reason = "owner_away"
	reasonRefused        reason = "tunnel_refused"
	reasonProbe          reason = "probe"
	reasonHeldLimit      reason = "held_limit"
	reasonRejected       reason = "dial_rejected"
	reasonReplaced       reason = "replaced_app"
	reasonAppUnreachable reason = "app_unreachable"
	reasonOverloaded     reason = "overloaded"
	reasonStopping       reason = "stopping"
	reasonInternal       reason = "internal_error"
	reasonCopyDropped    reason = "copy_dropped"
	reasonUnconfirmed    reason = "unconfirmed"
	// This explains only missed requests.
	reasonHeadLimit reason = "head_limit"
)

// reasonsByOutcome lists the valid label pairs, so that every series is exported
// from the start.
var reasonsByOutcome = map[outcome][]reason{
	outcomeTunnel: {reasonClean, reasonInterrupted},
	outcomeApp:    {reasonNoIntercept, reasonRoutesUnknown, reasonOwnerAway, reasonRefused, reasonHeldLimit, reasonProbe},
	outcomeReset: {
		reasonRejected, reasonReplaced, reasonAppUnreachable, reasonOverloaded, reasonStopping, reasonInternal, reasonCopyDropped,
		reasonUnconfirmed,
	},
	outcomeRouted: {reasonClean},
}

// metrics counts connections, datagrams and bytes.
type metrics struct {
	connections     *prometheus.CounterVec
	open, held      prometheus.Gauge
	retries         prometheus.Counter
	sourceLost      *prometheus.CounterVec
	dialsDropped    prometheus.Counter
	warningsDropped prometheus.Counter
	datagrams       *udp.Counters

	probeRequests, matchedRequests, unmatchedRequests prometheus.Counter

	tapLosses map[tap.Loss]prometheus.Counter

	httpEvents *prometheus.CounterVec
}

func newMetrics(reg prometheus.Registerer, tunneled *tunnel.Counters) *metrics {
	auto := promauto.With(reg)
	m := &metrics{
		connections: auto.NewCounterVec(prometheus.CounterOpts{
			Name: "trivet_node_connections_total", Help: "Stolen connections by outcome (tunnel, app, routed, reset) and reason.",
		}, []string{"outcome", "reason"}),
		open: auto.NewGauge(prometheus.GaugeOpts{
			Name: "trivet_node_connections_open", Help: "Stolen connections currently open.",
		}),
		held: auto.NewGauge(prometheus.GaugeOpts{
			Name: "trivet_node_connections_held", Help: "Stolen connections waiting for a tunnel.",
		}),
		retries: auto.NewCounter(prometheus.CounterOpts{
			Name: "trivet_node_tunnel_retries_total", Help: "Retried attempts to open a tunnel.",
		}),
		sourceLost: auto.NewCounterVec(prometheus.CounterOpts{
			Name: "trivet_node_source_ip_lost_total",
			Help: "Connections forwarded to the application without their source address, by reason.",
		}, []string{"reason"}),
		dialsDropped:    drops.Counter(reg, "dial_request"),
		warningsDropped: drops.Counter(reg, "warning"),
		datagrams:       &udp.Counters{},
		tapLosses: map[tap.Loss]prometheus.Counter{
			tap.CopyDropped: drops.Counter(reg, "wiretap_copy"), tap.PacketsDropped: drops.Counter(reg, "wiretap_packet"),
			tap.Unread: drops.Counter(reg, "wiretap_unread"), tap.Unpaired: drops.Counter(reg, "wiretap_unpaired"),
		},
	}
	for direction, load := range map[string]func() uint64{"to_client": tunneled.Out.Load, "from_client": tunneled.In.Load} {
		auto.NewCounterFunc(prometheus.CounterOpts{
			Name:        "trivet_node_tunnel_bytes_total",
			Help:        "Bytes tunneled for intercepts, by direction.",
			ConstLabels: prometheus.Labels{"direction": direction},
		}, func() float64 { return float64(load()) })
	}
	for result, load := range map[string]func() uint64{
		"received": m.datagrams.Received.Load, "answered": m.datagrams.Answered.Load, "no_flow": m.datagrams.NoFlow.Load,
		"no_room": m.datagrams.NoRoom.Load, "unsent": m.datagrams.Unsent.Load,
	} {
		auto.NewCounterFunc(prometheus.CounterOpts{
			Name: "trivet_node_datagrams_total",
			Help: "Datagrams on intercepted UDP ports, by result: received, answered, or dropped " +
				"(no_flow: flow limit, no_room: queue limit, unsent: send error).",
			ConstLabels: prometheus.Labels{"result": result},
		}, func() float64 { return float64(load()) })
	}
	drops.Export(reg, "udp_flow", m.datagrams.Evicted.Load)
	for _, cause := range sourceip.Reasons() {
		m.sourceLost.WithLabelValues(cause)
	}
	for out, reasons := range reasonsByOutcome {
		for _, cause := range reasons {
			m.connections.WithLabelValues(string(out), string(cause))
		}
	}
	m.registerHTTP(auto)
	return m
}

// registerHTTP exports the metrics of routing per request.
func (m *metrics) registerHTTP(auto promauto.Factory) {
	requests := auto.NewCounterVec(prometheus.CounterOpts{
		Name: "trivet_node_http_requests_total", Help: "Requests on routed connections, by the rule that matched (probe, filter, none).",
	}, []string{"rule"})
	m.probeRequests = requests.WithLabelValues("probe")
	m.matchedRequests = requests.WithLabelValues("filter")
	m.unmatchedRequests = requests.WithLabelValues("none")
	m.httpEvents = auto.NewCounterVec(prometheus.CounterOpts{
		Name: "trivet_node_http_exceptions_total",
		Help: "Connections that filters could not see and requests that the node answered itself, by kind.",
	}, []string{"kind"})
	for _, e := range []httproute.Event{
		httproute.PassedTLS, httproute.PassedOther, httproute.PassedLong, httproute.PassedSlow, httproute.PassedUnparsed,
		httproute.BadRequest, httproute.BadGateway, httproute.Overloaded, httproute.Crowded,
	} {
		m.httpEvents.WithLabelValues(string(e))
	}
}

func (m *metrics) recordOutcome(out outcome, cause reason) {
	m.connections.WithLabelValues(string(out), string(cause)).Inc()
}
