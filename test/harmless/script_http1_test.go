//go:build e2e

package harmless

import (
	"bufio"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
)

const (
	postHead = "POST /raw HTTP/1.1\r\nHost: a\r\n"
	inChunks = postHead + "Transfer-Encoding: chunked\r\n\r\n"
)

// oddRequests are merely tolerated, or not even that. Each server decides for itself.
var oddRequests = []string{
	postHead + "X-A: folded\r\n line\r\n\r\n",
	postHead + "X A: space\r\n\r\n",
	postHead + "X-A : space\r\n\r\n",
	postHead + "no colon\r\n\r\n",
	postHead + "X-A: \x00\xff\r\n\r\n",
	postHead + "Content-Length: 0\r\nContent-Length: 0\r\n\r\n",
	postHead + "Content-Length: 0\r\nContent-Length: 00\r\n\r\n",
	postHead + "Content-Length: 2\r\nContent-Length: 1\r\n\r\nab",
	postHead + "Content-Length: +2\r\n\r\nab",
	postHead + "Transfer-Encoding: identity\r\n\r\n",
	postHead + "Transfer-Encoding: identity\r\nContent-Length: 2\r\n\r\nab",
	postHead + "Content-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
	postHead + "X-A: mixed\nContent-Length: 2\r\n\r\nab",
	"POST /raw HTTP/1.1\nHost: a\nContent-Length: 2\n\nab",
	"GET  /raw  HTTP/1.1\r\nHost: a\r\n\r\n",
	"GET /raw HTTP/1.1 \r\nHost: a\r\n\r\n",
	"GET /a b HTTP/1.1\r\nHost: a\r\n\r\n",
	"GET /raw HTTP/1.2\r\nHost: a\r\n\r\n",
	"get /raw http/1.1\r\nHost: a\r\n\r\n",
	"GET /sale/50% HTTP/1.1\r\nHost: a\r\n\r\n",
	"GET /raw HTTP/1.1\r\n\r\n",
	"GET /raw HTTP/1.0\r\n\r\n",
	"GET /raw HTTP/1.0\r\nConnection: keep-alive\r\n\r\n",
	"GET /raw HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n",
	"GET /close HTTP/1.1\r\nHost: a\r\n\r\n",
	"GET /reset HTTP/1.1\r\nHost: a\r\n\r\n",
	"GET /raw HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: echo\r\n\r\n",
	inChunks + "2\nab\n0\n\n",
	inChunks + "2 \r\nab\r\n0\r\n\r\n",
	inChunks + "00000000000000000002\r\nab\r\n0\r\n\r\n",
	inChunks + "0\r\nno colon\r\n\r\n",
}

// An http1Talk is a caller's HTTP/1 connection.
type http1Talk struct {
	*talk
	in   *bufio.Reader
	seen strings.Builder
}

func newHTTP1Talk(t *talk, conn net.Conn) *http1Talk {
	h := &http1Talk{talk: t}
	h.conn, h.in = conn, bufio.NewReader(io.TeeReader(conn, &h.seen))
	return h
}

// talkHTTP1 makes the exchanges of the script, and returns all bytes that the caller got, and how the connection ended.
func (t *talk) talkHTTP1() string {
	h := newHTTP1Talk(t, t.dial())
	defer h.conn.Close()
	open := true
	for steps := 1 + t.random.IntN(4); open && steps > 0; steps-- {
		open = h.step()
		if open && t.pause() {
			h.visitDeveloper()
		}
	}
	if open && t.random.IntN(3) > 0 {
		requests := []string{pick(t, oddRequests...)}
		// Node drops the responses that it owes when it meets a bad request, if it reads both at once.
		if t.server.name != "node" && t.random.IntN(2) == 0 {
			requests = []string{h.request(false), strings.Replace(requests[0], "/raw", "/", 1)}
		}
		h.exchange(requests...)
	}
	_ = h.conn.(*net.TCPConn).CloseWrite() // the read has the cause of a failure
	_, err := io.Copy(io.Discard, h.in)
	return fmt.Sprint(h.seen.String(), "\nended: ", h.ended, describeError(err))
}

// step reports whether the connection can take more requests.
func (h *http1Talk) step() bool {
	switch h.random.IntN(6) {
	case 0:
		return h.exchange(h.request(false), h.request(false), h.request(false))
	case 1:
		h.send("POST / HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nContent-Length: 2\r\n\r\n")
		resp := h.readResponse(http.MethodPost)
		h.send("ab")
		return resp != nil && (resp.StatusCode != http.StatusContinue || h.readFinal(http.MethodPost))
	}
	return h.exchange(h.request(true))
}

// request returns a legal request.
func (h *http1Talk) request(alone bool) string {
	target := pick(h.talk, "/", "/hints", "/large", "/a%2Fb/../c?x=%zz;y", "//a", "http://a/absolute")
	if alone && h.random.IntN(2) == 0 {
		target = "/raw"
	}
	head := " " + target + " HTTP/1.1\r\nHost: a\r\n"
	for range h.random.IntN(5) {
		head += pick(h.talk, "X-A", "x-a", "Cookie", "X-Forwarded-For", "TE", "X-Dev") + pick(h.talk, ":", ": ", ":\t ") + h.text(40) + "\r\n"
	}
	size := 2000
	if alone && h.server.name != "nginx" && h.random.IntN(8) == 0 { // nginx answers before it reads
		size = 200_000
	}
	body := h.text(size)
	switch h.random.IntN(4) {
	case 0:
		return fmt.Sprintf("POST%sContent-Length: %d\r\n\r\n%s", head, len(body), body)
	case 1:
		return fmt.Sprintf("POST%sTransfer-Encoding: chunked\r\n\r\n%X;a=b\r\n%s\r\n1\r\nz\r\n0\r\nX-Sum: 1\r\n\r\n", head, len(body), body)
	}
	return pick(h.talk, "GET", "GET", "HEAD") + head + "\r\n"
}

func (h *http1Talk) send(text string) {
	h.sent = append(h.sent, fmt.Sprintf("%.300q", text))
	_, _ = io.WriteString(h.conn, text) // the read has the cause of a failure
}

// exchange sends requests at once, and reports whether the connection can take more.
func (h *http1Talk) exchange(requests ...string) bool {
	h.send(strings.Join(requests, ""))
	for _, request := range requests {
		if method, _, _ := strings.Cut(request, " "); !h.readFinal(method) {
			return false
		}
	}
	return true
}

func (h *http1Talk) readFinal(method string) bool {
	resp := h.readResponse(method)
	for resp != nil && resp.StatusCode < http.StatusOK && resp.StatusCode != http.StatusSwitchingProtocols {
		resp = h.readResponse(method)
	}
	if resp != nil && resp.StatusCode == http.StatusSwitchingProtocols {
		h.send("\x81GET / HTTP/1.1\r\nX-Dev: me\r\n\r\n")
		return false
	}
	return resp != nil && !resp.Close
}

// readResponse returns nil if there is none.
func (h *http1Talk) readResponse(method string) *http.Response {
	if _, err := h.in.Peek(1); err != nil {
		h.ended = describeError(err)
		return nil
	}
	resp, err := http.ReadResponse(h.in, &http.Request{Method: method})
	if err != nil {
		return nil
	}
	defer resp.Body.Close()
	if _, err := io.Copy(io.Discard, resp.Body); err != nil {
		return nil
	}
	return resp
}

// visitDeveloper sends a request that matches the filter, and keeps it out of the transcript.
func (h *http1Talk) visitDeveloper() {
	defer h.endVisit()
	before := h.seen.String()
	h.send("POST / HTTP/1.1\r\nHost: a\r\nX-A: folded\r\n line\r\nX-Dev: me\r\nContent-Length: 2\r\n\r\nab")
	if resp := h.readResponse(http.MethodPost); resp == nil || resp.Header.Get("X-Conn") != developer {
		h.t.Errorf("%v: a request that matches got %q", h.talk, h.seen.String()[len(before):])
	}
	h.seen.Reset()
	h.seen.WriteString(before)
}
