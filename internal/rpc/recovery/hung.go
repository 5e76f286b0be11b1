package recovery

import (
	"context"
	"fmt"
	"sync"
	"time"
)

// hungAfter is how long a handler may outlast its call. Some finish a change of the cluster first.
const hungAfter = 30 * time.Second

// A call is an RPC whose handler has started.
type call struct {
	method   string
	returned bool // guarded by abandoned.mu
}

// abandoned holds the calls that have ended although their handlers still run, with the time of the end.
// Like a panic, a hung call is reported for the process as a whole.
var abandoned = struct {
	mu    sync.Mutex
	calls map[*call]time.Time // guarded by mu
}{calls: map[*call]time.Time{}}

// trackCall lists a call as abandoned from the end of ctx until finish is called.
func trackCall(ctx context.Context, method string) (finish func()) {
	c := &call{method: method}
	stop := context.AfterFunc(ctx, func() {
		abandoned.mu.Lock()
		defer abandoned.mu.Unlock()
		if !c.returned {
			abandoned.calls[c] = time.Now()
		}
	})
	return func() {
		if stop() {
			return // the usual case takes no shared lock
		}
		abandoned.mu.Lock()
		defer abandoned.mu.Unlock()
		c.returned = true
		delete(abandoned.calls, c)
	}
}

// DescribeHung names the oldest call of this process whose handler still runs long after the
// caller has given up. It returns "" if there is none.
func DescribeHung() string {
	abandoned.mu.Lock()
	defer abandoned.mu.Unlock()
	method, longest := "", hungAfter
	for c, ended := range abandoned.calls {
		if age := time.Since(ended); age > longest {
			method, longest = c.method, age
		}
	}
	if method == "" {
		return ""
	}
	return fmt.Sprintf("a call of %s is hung: it still runs %s after its caller gave up", method, longest.Round(time.Second))
}
