package limit

import (
	"errors"
	"net/http"
	"net/http/httptest"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

func TestPacerDelaysThenRefusesOneKey(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const perSecond, burst, requests = 10, 20, 1000
		p := NewPacer[string](perSecond, burst)
		var passed, refused atomic.Int32
		var wg sync.WaitGroup
		for range requests {
			wg.Go(func() {
				if err := p.Wait(t.Context(), "alice"); errors.Is(err, ErrRate) {
					refused.Add(1)
				} else if err == nil {
					passed.Add(1)
				}
			})
		}
		synctest.Wait()
		if passed.Load() != burst {
			t.Errorf("%d requests passed at once, want %d", passed.Load(), burst)
		}
		if delay := p.reserve("bob"); delay != 0 {
			t.Errorf("another key waits for %s", delay)
		}
		wg.Wait()
		want := int32(burst + perSecond*maxPacerWait/time.Second)
		if passed.Load() != want || refused.Load() != requests-want {
			t.Errorf("%d passed and %d were refused, want %d and the rest", passed.Load(), refused.Load(), want)
		}

		// Refused requests leave no debt, and idle keys no memory.
		time.Sleep(forgetInterval)
		if delay := p.reserve("carol"); delay != 0 || len(p.limiters) != 1 {
			t.Errorf("later, the delay is %s and %d keys are known, want 0 and 1", delay, len(p.limiters))
		}
	})
}

func TestAdminServerPacesTheScrapesOfEachAddress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server := NewAdminServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
		get := func(from, path string) (status int) {
			w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodGet, path, nil)
			r.RemoteAddr = from
			server.Handler.ServeHTTP(w, r)
			return w.Code
		}
		var flood sync.WaitGroup
		defer flood.Wait()
		for range 1000 {
			flood.Go(func() { get("10.0.0.1:1", "/metrics") })
		}
		synctest.Wait()
		if status := get("10.0.0.1:2", "/metrics"); status != http.StatusTooManyRequests {
			t.Errorf("one more scrape has the status %d", status)
		}
		if scrape, probe := get("10.0.0.2:1", "/metrics"), get("10.0.0.1:2", "/livez"); scrape != http.StatusOK || probe != http.StatusOK {
			t.Errorf("another address has the status %d, and a probe %d", scrape, probe)
		}
	})
}
