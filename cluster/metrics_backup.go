//go:build linux

package cluster

import (
	"github.com/prometheus/client_golang/prometheus"

	"trivet/cluster/backup"
)

// backupMetrics exports the status of scheduled snapshots.
func backupMetrics(s *backup.Scheduler) prometheus.Collector {
	return collector(func(e emitter) {
		status := s.Status()
		e.gauge("backup_last_success_timestamp_seconds", "Time of the newest complete scheduled snapshot, or 0.", float64(max(0, status.LastSuccess.Unix())))
		e.flag("backup_failing", "1 if the latest scheduled snapshot failed or is incomplete.", status.Err != nil)
	})
}
