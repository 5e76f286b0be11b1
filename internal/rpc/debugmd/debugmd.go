// Package debugmd defines the gRPC metadata with which trivet extends the
// Metropolis debug service, whose messages cannot change.
package debugmd

// Request metadata keys for Trace.
const (
	// Event names an additional event to trace, as system:event. It may be repeated.
	Event = "trivet-event"
	// MaxLines stops the trace after this number of lines.
	MaxLines = "trivet-max-lines"
	// Duration stops the trace after this time, given as a Go duration.
	Duration = "trivet-duration"
	// Namespace and Workload restrict the trace to the processes of a workload, and Pod to one
	// of its pods. A node that does so repeats Workload in the response's header.
	Namespace = "trivet-namespace"
	Workload  = "trivet-workload"
	Pod       = "trivet-pod"
)

// Timestamps in a request of GetLogs asks for the times of raw entries. If the response's header has
// it too, the data of each raw entry starts with an RFC 3339 time, which is empty if unknown, and a
// space. The original length includes both.
const Timestamps = "trivet-timestamps"

// Metadata keys for LoadImage.
const (
	// Image in the request names the archive's only image. In the trailer it lists the
	// names of the imported images.
	Image = "trivet-image"
)
