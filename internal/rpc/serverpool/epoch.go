package serverpool

import "fmt"

// EpochKey is the response header of health checks that holds the lineage of the server's
// state and its restore epoch, separated by a space. Only epochs of the same lineage are
// comparable. A server without a leader omits it.
const EpochKey = "trivet-epoch"

// epochFile is next to bookFile and has the format of [EpochKey].
const epochFile = "known-epoch"

type epoch struct {
	lineage string
	number  uint64
}

// parseEpoch returns the zero value for malformed text.
func parseEpoch(text string) (e epoch) {
	if _, err := fmt.Sscan(text, &e.lineage, &e.number); err != nil {
		return epoch{}
	}
	return e
}

func (e epoch) precedes(other epoch) bool {
	return e.lineage == other.lineage && e.number < other.number
}

// String returns the text that parseEpoch reads.
func (e epoch) String() string { return fmt.Sprint(e.lineage, " ", e.number) }
