package httproute

import (
	"bytes"
	"io"
	"strings"
	"testing"

	"golang.org/x/net/http2"

	"trivet/test/kit/tcptest"
	"trivet/tunnel"
)

const (
	settingsFrame = "\x00\x00\x00\x04\x00\x00\x00\x00\x00"
	// wholeMessage is a HEADERS frame that ends stream 1.
	wholeMessage = "\x00\x00\x01\x01\x05\x00\x00\x00\x01\x88"
)

// follow shows a Follower the parts, which the caller and the server send in turn. The server's come byte by byte.
func follow(parts ...string) *Follower {
	f := new(Follower)
	for i, part := range parts {
		if i%2 == 0 && part != "" {
			f.Output([]byte(part))
		}
		for j := 0; i%2 == 1 && j < len(part); j++ {
			f.Input([]byte{part[j]})
		}
	}
	return f
}

func TestFollowerKnowsWhenIdle(t *testing.T) {
	const chunked = "Transfer-Encoding: chunked\r\n\r\n1\r\nx\r\n"
	for name, parts := range map[string][]string{
		"idle: unused":      {},
		"idle: pipelined":   {get + get, ok + ok},
		"idle: HEAD":        {"HEAD / HTTP/1.1\r\n\r\n", "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n"},
		"idle: chunks":      {"PUT / HTTP/1.1\r\n" + chunked + "0\r\n\r\n", "HTTP/1.1 200 OK\r\n" + chunked + "0\r\n\r\n"},
		"idle: HTTP/2":      {"", settingsFrame, http2Preface + settingsFrame + wholeMessage, wholeMessage},
		"one of two":        {get + get, ok},
		"interim":           {get, "HTTP/1.1 103 Hints\r\n\r\n"},
		"cut response":      {get, ok[:len(ok)-1]},
		"early response":    {"PUT / HTTP/1.1\r\n" + chunked, ok},
		"begun request":     {get, ok, "GE"},
		"until close":       {get, "HTTP/1.1 200 OK\r\n\r\n"},
		"announced close":   {get, "HTTP/1.1 204\r\nConnection: close\r\n\r\n"},
		"WebSocket":         {get, "HTTP/1.1 101 Switching\r\n\r\n"},
		"CONNECT":           {"CONNECT a:1 HTTP/1.1\r\n\r\n", ok},
		"not HTTP":          {"PING\r\n", "+PONG\r\n"},
		"greeting":          {"", "220 mail\r\n"},
		"open stream":       {http2Preface + settingsFrame + wholeMessage, settingsFrame},
		"unfinished frame":  {http2Preface + settingsFrame + wholeMessage, settingsFrame + wholeMessage[:9]},
		"unfinished fields": {http2Preface + settingsFrame + wholeMessage, settingsFrame + strings.Replace(wholeMessage, "\x05", "\x01", 1)},
	} {
		if got := follow(parts...).IsIdle(); got != strings.HasPrefix(name, "idle") {
			t.Errorf("%s: IsIdle() = %t", name, got)
		}
	}
}

func TestDismissedHTTP2CallerLearnsWhatToRepeat(t *testing.T) {
	caller, conn := tcptest.Pair(t)
	_ = tunnel.CloseWrite(caller)
	if !follow(http2Preface+settingsFrame+wholeMessage, settingsFrame).Dismiss(t.Context(), conn) {
		t.Fatal("the connection was kept")
	}
	var want bytes.Buffer
	_ = http2.NewFramer(&want, nil).WriteGoAway(1, http2.ErrCodeNo, nil)
	if got, err := io.ReadAll(caller); err != nil || !bytes.Equal(got, want.Bytes()) {
		t.Errorf("caller got %q, %v; want %q", got, err, &want)
	}
}
