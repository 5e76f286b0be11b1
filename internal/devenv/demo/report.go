package demo

import (
	"fmt"
	"io"
	"time"
)

// Report is the result of a demo run.
type Report struct {
	Steps []Step `json:"steps"`
	// LeaderFailoverMs is the time from the SIGKILL of the leader to the first
	// acknowledged write.
	LeaderFailoverMs float64 `json:"leaderFailoverMs"`
	// DownloadStallMs is the longest stall of the download whose relay was killed.
	DownloadStallMs float64 `json:"downloadStallMs"`
	// RequestsFailed counts errors and responses from the wrong backend. It excludes
	// requests in flight when the leader died, which RequestsInFlightLost counts.
	RequestsTotal        int    `json:"requestsTotal"`
	RequestsFailed       int    `json:"requestsFailed"`
	RequestsInFlightLost int    `json:"requestsInFlightLost"`
	StealBackend         string `json:"stealBackend"`
	OK                   bool   `json:"ok"`
}

// Step is the result of one step.
type Step struct {
	Name   string  `json:"name"`
	OK     bool    `json:"ok"`
	Detail string  `json:"detail"`
	Ms     float64 `json:"ms"`
	// Skipped is set if this machine cannot run the step. Detail gives the reason.
	Skipped bool `json:"skipped,omitempty"`
}

func (s Step) verdict() string {
	switch {
	case s.Skipped:
		return "skipped"
	case s.OK:
		return "ok"
	}
	return "FAILED"
}

// Summarize writes the totals and the verdict.
func (r *Report) Summarize(w io.Writer) {
	fmt.Fprintf(w, "\nRequests: %d sent, %d failed, %d lost in flight on the killed leader.\n",
		r.RequestsTotal, r.RequestsFailed, r.RequestsInFlightLost)
	skipped := 0
	for _, s := range r.Steps {
		if s.Skipped {
			skipped++
		}
	}
	switch {
	case !r.OK:
		fmt.Fprintln(w, "Demo FAILED.")
	case skipped > 0:
		fmt.Fprintf(w, "Demo passed, but skipped %d of %d steps. They need root and a kernel with eBPF, BTF and tracefs.\n", skipped, len(r.Steps))
	default:
		fmt.Fprintln(w, "Demo passed.")
	}
}

func formatMillis(v float64) string {
	if v >= 1000 {
		return fmt.Sprintf("%.2f s", v/1000)
	}
	return fmt.Sprintf("%.1f ms", v)
}

func millis(d time.Duration) float64 { return float64(d) / float64(time.Millisecond) }
