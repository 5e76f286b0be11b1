package settings

import (
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/config"
	"trivet/internal/errs"
)

const (
	// KeyNodeExpiry holds the duration after which a disconnected node is deleted. Zero
	// means never.
	KeyNodeExpiry = "nodes/expire-after"
	// DefaultNodeExpiry outlasts a reboot and most repairs.
	DefaultNodeExpiry = time.Hour
	// DrainedNodeExpiry is how long a drain keeps a disconnected node from being deleted. It outlasts a long
	// repair, and yet machines that are drained and then discarded do not fill the limit on nodes.
	DrainedNodeExpiry = 90 * 24 * time.Hour
)

// ParseNodeExpiry parses the value of KeyNodeExpiry.
func ParseNodeExpiry(value []byte) (time.Duration, error) {
	d, err := config.ParseDuration(string(value))
	if err != nil || d < 0 {
		return 0, errs.Errorf(codes.InvalidArgument, "%s: invalid duration %.40q", KeyNodeExpiry, value).
			WithHint("use a value such as 30m or 48h, or 0 to keep nodes forever")
	}
	return d, nil
}

// KeyAccessLease holds how long a node serves users while it cannot reach the manager.
const KeyAccessLease = "nodes/access-lease"

// Bounds of KeyAccessLease. The minimum outlasts a failover.
const (
	minAccessLease = 5 * time.Second
	maxAccessLease = 24 * time.Hour
)

// ParseAccessLease parses the value of KeyAccessLease.
func ParseAccessLease(value []byte) (time.Duration, error) {
	d, err := config.ParseDuration(string(value))
	if err != nil || d < minAccessLease || d > maxAccessLease {
		return 0, errs.Errorf(codes.InvalidArgument, "%s: invalid duration %.40q", KeyAccessLease, value).
			WithHint("use a value from %s to %s", minAccessLease, maxAccessLease)
	}
	return d, nil
}
