//go:build linux

package logstore

import (
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
)

// Metric label values.
const (
	opAppend = "append"
	opDelete = "delete"
	opStable = "stable"
)

type metrics struct {
	seconds *prometheus.HistogramVec

	mu sync.Mutex
	// mean is the moving average latency of appends and stable writes, and last that of the
	// latest, which ended at lastAt. Guarded by mu.
	mean, last time.Duration
	lastAt     time.Time
	// lastErr is the result of the last write. Guarded by mu.
	lastErr error
}

// ewmaWeight lets twenty slow writes dominate the mean, but not a single one.
const ewmaWeight = 0.15

func newMetrics() *metrics {
	return &metrics{
		seconds: prometheus.NewHistogramVec(prometheus.HistogramOpts{
			Name: "trivet_raft_log_write_seconds", Help: "Latency of Raft log writes, including sync, by operation.",
			Buckets: []float64{.0001, .00025, .0005, .001, .0025, .005, .01, .025, .05, .1, .25, .5, 1, 2.5, 5, 10},
		}, []string{"op"}),
	}
}

func (m *metrics) observeWrite(op string, took time.Duration, err error) {
	m.seconds.WithLabelValues(op).Observe(took.Seconds())
	m.mu.Lock()
	defer m.mu.Unlock()
	if op == opDelete {
		// Deletes are unrepresentative: their latency depends on the range, and they
		// can succeed on a full disk.
		return
	}
	m.lastErr = err
	m.last, m.lastAt = took, time.Now()
	if m.mean == 0 {
		m.mean = took
		return
	}
	m.mean += time.Duration(ewmaWeight * float64(took-m.mean))
}

// Stats describes a store's space usage.
type Stats struct {
	// LogBytes is the size of the log on disk, 0 when it is not known.
	LogBytes int64
	// FreeBytes and TotalBytes describe the file system. Both are 0 if unknown.
	FreeBytes, TotalBytes uint64
}

// Stats returns the latest sample of the disk.
func (s *Store) Stats() Stats {
	disk := s.probe.Latest()
	return Stats{LogBytes: s.logBytes.Load(), FreeBytes: disk.Free, TotalBytes: disk.Total}
}

var (
	descLogBytes  = prometheus.NewDesc("trivet_raft_log_bytes", "Size of the Raft log on disk.", nil, nil)
	descFreeBytes = prometheus.NewDesc("trivet_raft_disk_free_bytes", "Bytes free on the file system of the Raft log.", nil, nil)
	descDiskBytes = prometheus.NewDesc("trivet_raft_disk_bytes", "Size of the file system of the Raft log.", nil, nil)
)

// Describe implements prometheus.Collector.
func (s *Store) Describe(ch chan<- *prometheus.Desc) {
	s.metrics.seconds.Describe(ch)
	ch <- descLogBytes
	ch <- descFreeBytes
	ch <- descDiskBytes
}

// Collect implements prometheus.Collector. It does not touch the disk.
func (s *Store) Collect(ch chan<- prometheus.Metric) {
	s.metrics.seconds.Collect(ch)
	st := s.Stats()
	gauge := func(d *prometheus.Desc, v float64) {
		ch <- prometheus.MustNewConstMetric(d, prometheus.GaugeValue, v)
	}
	gauge(descLogBytes, float64(st.LogBytes))
	gauge(descFreeBytes, float64(st.FreeBytes))
	gauge(descDiskBytes, float64(st.TotalBytes))
}
