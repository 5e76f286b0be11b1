//go:build linux

package supervisor

import (
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
)

// Values of the reason label of the restart counters.
const (
	restartExit  = "exit"
	restartHang  = "hang"
	restartStart = "not_started"
)

func (sl *slot) registerMetrics(reg prometheus.Registerer) {
	name := sl.spec.Name
	sl.restarts = promauto.With(reg).NewCounterVec(prometheus.CounterOpts{
		Name: "trivet_node_" + name + "_restarts_total",
		Help: "Restarts of the " + name + " process, by reason.",
	}, []string{"reason"})
	for _, reason := range []string{restartExit, restartHang, restartStart} {
		sl.restarts.WithLabelValues(reason)
	}
	promauto.With(reg).NewGaugeFunc(prometheus.GaugeOpts{
		Name: "trivet_node_" + name + "_up",
		Help: "Whether the " + name + " process is running with a fresh heartbeat.",
	}, func() float64 {
		if c := sl.activeChild(); c != nil && c.isAlive() {
			return 1
		}
		return 0
	})
}

func (s *Supervisor) registerMetrics() {
	promauto.With(s.cfg.Registry).NewCounterFunc(prometheus.CounterOpts{
		Name: "trivet_node_datagrams_overrun_total",
		Help: "Stolen datagrams that the kernel dropped because the traffic process did not read them in time.",
	}, s.pods.countOverrun)
}
