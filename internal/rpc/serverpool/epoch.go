package serverpool

import (
	"fmt"
	"os"
	"strings"
	"sync"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"

	"trivet/internal/errs"
	"trivet/internal/sys/fsutil"
)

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

// An epochTracker remembers the highest epoch of any server. The zero value keeps it in
// memory. It is safe for concurrent use.
type epochTracker struct {
	path string

	mu      sync.Mutex
	highest epoch // guarded by mu
}

// observe records e unless it precedes the highest epoch, which it returns. After an error,
// e is still known in memory.
func (t *epochTracker) observe(e epoch) (highest epoch, err error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if e == t.highest || e.precedes(t.highest) {
		return t.highest, nil
	}
	t.highest = e
	if t.path == "" {
		return e, nil
	}
	// Other processes share the file.
	data, _ := os.ReadFile(t.path)
	if stored := parseEpoch(string(data)); stored == e || e.precedes(stored) {
		t.highest = stored
		return stored, nil
	}
	return e, fsutil.Save(t.path, func() error { return fsutil.WriteFile(t.path, fmt.Appendln(nil, e.lineage, e.number), 0o600) })
}

// checkEpoch returns an error if the server has missed a recovery or a restore. Servers that
// return after one can elect a leader of their own, whose state has access that has since
// been withdrawn.
func (c *Conn) checkEpoch(header metadata.MD) error {
	e := parseEpoch(strings.Join(header.Get(EpochKey), ""))
	if e.lineage == "" {
		return nil
	}
	tracker := &c.pool.epoch
	if book := c.pool.cfg.Learned; book != nil {
		tracker = &book.epoch
	}
	highest, err := tracker.observe(e)
	if err != nil {
		c.pool.cfg.Logger.Warn("failed to store the cluster's epoch; it will be lost on exit", "err", err)
	}
	if !e.precedes(highest) {
		return nil
	}
	hint := "stop that server and empty its data directory"
	if tracker.path != "" {
		hint += "; if the recovery was undone on purpose, delete " + tracker.path
	}
	return errs.Errorf(codes.Unavailable,
		"server %s has missed a recovery of the cluster: its epoch is %d, not %d", c, e.number, highest.number).
		WithHint("%s", hint)
}
