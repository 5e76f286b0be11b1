//go:build linux

package requests

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
)

// get returns the route that is recorded for a target.
func (tr *trace) get(target string) string {
	tr.t.Helper()
	tr.rows = nil
	tr.request("GET " + target + " HTTP/1.1\r\n\r\n")
	tr.response("HTTP/1.1 204 No Content\r\n\r\n")
	if len(tr.rows) != 1 {
		tr.t.Fatalf("%s has the rows %q", target, describe(tr.rows))
	}
	return tr.rows[0].Route
}

func TestRoutesKeepTheirNames(t *testing.T) {
	bothSides(t, func(t *testing.T, tr *trace) {
		for target, want := range map[string]string{
			"/warenkorb": "", "/suche": "", "/konto": "", "/artikel": "", "/zahlung": "", "/dropme": "", "/hangme": "",
			"/api/v2/warenkorb/123e4567-e89b-12d3-a456-426614174000/gutscheinEinloesen": "/api/v2/warenkorb/{id}/gutscheinEinloesen",
			"/%E8%B4%AD%E7%89%A9%E8%BD%A6": "/购物车",
		} {
			if got := tr.get(target); got != want && (want != "" || got != target) {
				t.Errorf("%s has the route %s", target, got)
			}
		}
	})
}

func TestRepeatedTokenGetsLabelAmongIDs(t *testing.T) {
	tr := newTrace(t, Server)
	for i := range 100 {
		tr.get(fmt.Sprintf("/hooks/a%023x", i))
	}
	const target = "/hooks/9f86d081884c7d659a2feaa0"
	if first, second := tr.get(target), tr.get(target); first != "/hooks/{id}" || !strings.HasPrefix(second, "/hooks/{~") {
		t.Errorf("the routes are %s and %s, want an ID and then a label", first, second)
	}
}

func TestDeclaredRoutes(t *testing.T) {
	bothSides(t, func(t *testing.T, tr *trace) {
		declared, calls := "/users/{name}", 0
		tr.tracker.DeclareRoutes(func(cgroup uint64, pid uint32) string {
			calls++
			if cgroup != tr.event.Cgroup || pid != tr.event.PID {
				t.Errorf("the routes of process %d in cgroup %d are asked for", pid, cgroup)
			}
			return declared
		})
		want := func(served string, wantCalls int) {
			t.Helper()
			if tr.event.Side == Client { // what a process serves says nothing of what it calls
				served, wantCalls = "/users/jane", 0
			}
			tr.get("/users/joe")
			if got := tr.get("/users/jane"); got != served || calls != wantCalls {
				t.Errorf("the route is %s after %d calls, want %s after %d", got, calls, served, wantCalls)
			}
		}
		want("/users/{name}", 1)
		declared = "/users/{login}"
		tr.wait(declarationTime)
		if got := tr.get("/users/jane"); tr.event.Side == Server && got != declared {
			t.Errorf("a repeated request keeps the route %s", got)
		}
		want(declared, 2)
	})
}

// BenchmarkPaths is like BenchmarkHTTP, but no request repeats the one before.
func BenchmarkPaths(b *testing.B) {
	random := rand.New(rand.NewPCG(1, 2))
	pick := func(words string) string { all := strings.Fields(words); return all[random.IntN(len(all))] }
	for name, newPath := range map[string]func() string{
		"English": func() string {
			return fmt.Sprint("/api/v1/", pick("orders users cart order-items getUserByID search"), "/", random.IntN(1e6), pick("/ /items /status.json"))
		},
		"German": func() string {
			return fmt.Sprint("/api/v2/", pick("warenkorb suche konto zahlung"), "/", random.IntN(1e6), pick("/ /gutscheinEinloesen /artikel"))
		},
		"escaped": func() string { return fmt.Sprint("/%D0%BA%D0%BE%D1%80%D0%B7%D0%B8%D0%BD%D0%B0/", random.IntN(1e6)) },
		"UUIDs": func() string {
			return fmt.Sprintf("/orders/%08x-e89b-12d3-a456-%012x", random.Uint32(), random.Uint32())
		},
		"hex": func() string { return fmt.Sprintf("/orders/%016x%08x", random.Uint64(), random.Uint32()) },
		"base62": func() string {
			token := make([]byte, 22)
			for i := range token {
				token[i] = "0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ"[random.IntN(62)]
			}
			return "/invite/" + string(token)
		},
	} {
		requests := make([][]byte, 100_000)
		for i := range requests {
			requests[i] = []byte("GET " + newPath() + " HTTP/1.1\r\nHost: shop\r\nUser-Agent: curl/8\r\nAccept: */*\r\n\r\n")
		}
		b.Run(name, func(b *testing.B) {
			tracker := NewTracker(func(*Request) {})
			request := Event{Conn: 1, Command: []byte("app"), Side: Server}
			response := Event{Conn: 1, Command: []byte("app"), Side: Server, Sent: true, Data: []byte("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")}
			for i := 0; b.Loop(); i++ {
				request.Data = requests[i%len(requests)]
				for _, e := range [...]*Event{&request, &response} {
					e.Size = len(e.Data)
					tracker.Add(e)
					e.Offset += uint64(e.Size)
				}
			}
		})
	}
}
