package native

import "github.com/prometheus/client_golang/prometheus"

func desc(name, help string, labels ...string) *prometheus.Desc {
	return prometheus.NewDesc("trivet_node_"+name, help, labels, nil)
}

var (
	descCarriers  = desc("carriers", "Native carriers of clients that are there now.")
	descStreams   = desc("carrier_streams", "Visitors' connections that native carriers carry now.")
	descOpens     = desc("carrier_streams_total", "Visitors' connections that clients were asked for over native carriers, by outcome.", "outcome")
	descStrangers = desc("direct_refused_total", "Direct connections of clients that were closed because too many others had yet to prove who they are.")
	descResumes   = desc("carrier_resumes_total", "Times that a connection went on over another carrier.")
)

// Describe implements prometheus.Collector.
func (n *Native) Describe(ch chan<- *prometheus.Desc) {
	for _, d := range []*prometheus.Desc{descCarriers, descStreams, descOpens, descResumes, descStrangers} {
		ch <- d
	}
}

// Collect implements prometheus.Collector.
func (n *Native) Collect(ch chan<- prometheus.Metric) {
	s := n.Stats()
	ch <- prometheus.MustNewConstMetric(descCarriers, prometheus.GaugeValue, float64(s.Carriers))
	ch <- prometheus.MustNewConstMetric(descStreams, prometheus.GaugeValue, float64(s.Streams))
	ch <- prometheus.MustNewConstMetric(descOpens, prometheus.CounterValue, float64(s.Opened), "opened")
	ch <- prometheus.MustNewConstMetric(descOpens, prometheus.CounterValue, float64(s.Rejected), "rejected")
	ch <- prometheus.MustNewConstMetric(descStrangers, prometheus.CounterValue, float64(n.strangers.Load()))
	ch <- prometheus.MustNewConstMetric(descResumes, prometheus.CounterValue, float64(s.Resumed))
}
