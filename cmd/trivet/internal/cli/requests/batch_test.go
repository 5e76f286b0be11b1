package requests

import (
	"bufio"
	"fmt"
	"net"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/google/go-cmp/cmp"
)

// A scriptedProgram answers as its script says.
type scriptedProgram struct {
	address string
	mu      sync.Mutex
	// seen has the requests that the program has read, by connection.
	seen [][]string
	// farewell, if set, is sent when the caller ends a connection.
	farewell atomic.Pointer[string]
}

// startScripted starts a program with one thread. script gets the number of a request in its file, from 1, and returns the
// bytes of the response or resetResponse, and whether the connection stays open.
func startScripted(t *testing.T, script func(number int) (response string, keep bool)) *scriptedProgram {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	p := &scriptedProgram{address: ln.Addr().String()}
	var serving sync.WaitGroup
	t.Cleanup(func() { ln.Close(); serving.Wait() })
	serving.Go(func() {
		for conn, err := ln.Accept(); err == nil; conn, err = ln.Accept() {
			for in, keep, isFirst := bufio.NewReader(conn), true, true; keep; isFirst = false {
				r, err := http.ReadRequest(in)
				if err != nil {
					if farewell := p.farewell.Load(); farewell != nil {
						fmt.Fprint(conn, *farewell)
					}
					break
				}
				p.note(r.Method+" "+r.RequestURI, isFirst)
				index, _ := strconv.Atoi(r.RequestURI[1:])
				var response string
				response, keep = script(index + 1)
				if response == resetResponse {
					_ = conn.(*net.TCPConn).SetLinger(0)
					break
				}
				fmt.Fprint(conn, response)
			}
			conn.Close()
		}
	})
	return p
}

func (p *scriptedProgram) note(request string, isFirst bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if isFirst {
		p.seen = append(p.seen, nil)
	}
	p.seen[len(p.seen)-1] = append(p.seen[len(p.seen)-1], request)
}

func (p *scriptedProgram) connections() [][]string {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.Clone(p.seen)
}

const okResponse, resetResponse = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok", "reset"

// exportRequests returns a file with a request for each method, and the requests as a scriptedProgram sees them.
func exportRequests(t *testing.T, methods ...string) (file string, requests []string) {
	var entries []string
	for i, method := range methods {
		entries = append(entries, strings.Replace(entryFor(fmt.Sprint("http://a.test/", i), 200, "text/plain", "ok", ""), "GET", method, 1))
		requests = append(requests, fmt.Sprint(method, " /", i))
	}
	return write(t, exportOf(entries...)), requests
}

func TestOnlyABatchOfReadsSharesConnections(t *testing.T) {
	for last, shares := range map[string]bool{"GET": true, "POST": false} {
		m, p := newMachine(t), startScripted(t, func(int) (string, bool) { return okResponse, true })
		file, want := exportRequests(t, append(slices.Repeat([]string{"GET"}, 99), last)...)
		m.want(0, "replay --expect 2xx --writes "+file+" --to "+p.address, "Passed: 100 requests")
		connections := p.connections()
		if diff := cmp.Diff(want, slices.Concat(connections...)); diff != "" {
			t.Errorf("requests (-want +got):\n%s", diff)
		}
		if (len(connections) < len(want)) != shares {
			t.Errorf("with a %s at the end, %d requests have had %d connections", last, len(want), len(connections))
		}
		if out := m.want(0, "replay --list"); strings.Contains(out, "a.har") || strings.Contains(out, "GET") {
			t.Errorf("the history has replays that have passed:\n%s", out)
		}
	}
}

func TestKeptConnectionChangesNoVerdict(t *testing.T) {
	file, requests := exportRequests(t, slices.Repeat([]string{"GET"}, 12)...)
	for name, tt := range map[string]struct {
		script func(int) (string, bool)
		code   int
		want   string
	}{
		"closes each silently": {func(int) (string, bool) { return okResponse, false }, 0, "Passed: 12 requests"},
		"closes some silently": {func(n int) (string, bool) { return okResponse, n%5 != 0 }, 0, "Passed: 12 requests"},
		"sends too much":       {func(int) (string, bool) { return okResponse + "more", true }, 0, "Passed: 12 requests"},
		"cuts a response": {func(n int) (string, bool) {
			return map[bool]string{true: okResponse, false: okResponse[:len(okResponse)-1]}[n != 5], n != 5
		}, 1, "1 of 12 requests failed"},
	} {
		t.Run(name, func(t *testing.T) {
			p := startScripted(t, tt.script)
			newMachine(t).want(tt.code, "replay --expect 2xx "+file+" --to "+p.address, tt.want)
			// The read before a broken connection may be repeated.
			if diff := cmp.Diff(requests, slices.Compact(slices.Concat(p.connections()...))); diff != "" {
				t.Errorf("requests (-want +got):\n%s", diff)
			}
		})
	}
}

func TestDroppedRequestIsNotSentAgain(t *testing.T) {
	file, _ := exportRequests(t, slices.Repeat([]string{"GET"}, 6)...)
	for _, dropped := range []int{2, 4} {
		for _, answer := range []string{"", resetResponse, "junk\r\n\r\n"} {
			t.Run(fmt.Sprintf("%d %q", dropped, answer), func(t *testing.T) {
				asked := 0 // only the program's thread uses it
				p := startScripted(t, func(n int) (string, bool) {
					if n == dropped {
						asked++
					}
					if n == dropped && asked == 1 {
						return answer, false
					}
					return okResponse, true
				})
				newMachine(t).want(1, "replay --expect 2xx "+file+" --to "+p.address, "1 of 6 requests failed")
				seen, request := slices.Concat(p.connections()...), fmt.Sprint("GET /", dropped-1)
				if others := slices.DeleteFunc(slices.Clone(seen), func(r string) bool { return r == request }); len(others) != len(seen)-1 {
					t.Errorf("%s was not sent exactly once: %q", request, seen)
				}
			})
		}
	}
}

// The bodies of a large file stay in it until they are needed.
func TestLargeFile(t *testing.T) {
	const secret = "hX7kq2Zp9w"
	page := strings.Repeat("a line of text\n", 400)
	filler := slices.Repeat([]string{entryFor("http://a.test/page", 200, "text/plain", page, "")}, 6)
	post := func(entry, body string) string {
		return strings.Replace(entry, `"GET"`, fmt.Sprintf(`"POST","postData":{"mimeType":"application/json","text":%q}`, body), 1)
	}
	login := post(entryFor("http://a.test/enter/"+secret, 500, "application/json", `{"token":"`+secret+`"}`+page, ""), "{}")
	data := `{"data":{"a":"` + strings.Repeat("x", 5000) + `"}}`
	query := post(entryFor("http://a.test/graphql", 200, "application/json", data, ""), `{"query":"query Cart {a}"}`)
	file := write(t, exportOf(append(filler, login, query)...)+strings.Repeat(" ", 16<<20))
	m, p := newMachine(t), startProgram(t, func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Type", map[string]string{"GET": "text/plain", "POST": "application/json"}[r.Method])
		fmt.Fprint(w, map[string]string{"GET": page, "POST": data}[r.Method])
	})
	out := m.want(1, p.replay(file)+" --diff", "ok    GET /page: 6 requests", "ok    query Cart", "POST /enter/") +
		m.want(1, p.replay(file)+" --expect 2xx", "was not sent") +
		m.want(0, "replay --show "+file, "Request b.har#8", `"token"`) +
		m.want(0, "replay --show "+file+"#7", "Request b.har#7")
	if strings.Contains(out, secret) {
		t.Error("a credential that only a response names is shown")
	}
}
