package modulepages

import (
	"crypto/rand"
	"slices"
	"sync"

	"trivet/cmd/trivet/internal/cli/ui/console"
)

// maxResults limits each kind of result that the console keeps.
const maxResults = 4

// resultParam is the query parameter with the ID of a page's result.
const resultParam = "result"

// A resultCache keeps the latest results of a page, so that its downloads and the browser's history
// have what was on the screen, and ask no node again.
type resultCache[T any] struct {
	mu     sync.Mutex
	recent []savedResult[T] // oldest first
}

type savedResult[T any] struct {
	id    string
	value T
}

// add keeps value, and pins its ID in the page's address. It returns the result that has made room, if any.
func (c *resultCache[T]) add(r *console.Request, value T) (evicted T) {
	id := rand.Text()
	r.Pin(resultParam, id)
	c.mu.Lock()
	defer c.mu.Unlock()
	c.recent = append(c.recent, savedResult[T]{id, value})
	if len(c.recent) > maxResults {
		evicted, c.recent = c.recent[0].value, slices.Delete(c.recent, 0, 1)
	}
	return evicted
}

func (c *resultCache[T]) get(id string) (none T, _ error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, saved := range c.recent {
		if saved.id == id {
			return saved.value, nil
		}
	}
	return none, console.NotFoundf("the result is no longer in memory").WithHint("submit the form again for a new one")
}

// wantsSaved reports whether the user has returned to a result, and has not asked for a new one with Refresh.
func wantsSaved(r *console.Request) bool { return r.Param(resultParam) != "" && !r.IsRefresh() }
