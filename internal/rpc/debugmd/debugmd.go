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
)

// Metadata keys for LoadImage.
const (
	// Image in the request names the archive's only image. In the trailer it lists the
	// names of the imported images.
	Image = "trivet-image"
)
