//go:build linux

package requests

import (
	"fmt"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgproto3"
	"golang.org/x/net/http2"
)

func TestQueued(t *testing.T) {
	const queued, work = 6 * time.Second, 400 * time.Millisecond
	client, server := newHTTP2Peer(), newHTTP2Peer()
	for want, messages := range map[string][2]string{
		"http GET /a -> ok 200":          {get("/a"), reply("200")},
		"http2 GET /a -> ok 200":         {http2.ClientPreface + client.get(1, "/a"), server.headers(1, true, ":status=200")},
		"postgres SELECT SELECT ? -> ok": {pg(t, &pgproto3.Query{String: "SELECT 1"}), pg(t, &pgproto3.ReadyForQuery{TxStatus: 'I'})},
		"unknown -> unknown":             {"get key\r\n", "END\r\n"},
	} {
		bothSides(t, func(t *testing.T, tr *trace) {
			start := tr.event.Time + time.Millisecond
			lieUnread := func(side Side) {
				if tr.event.Side == side {
					tr.event.Time += queued
					tr.event.Queued = queued
				}
			}
			lieUnread(Server)
			tr.request(messages[0])
			tr.event.Time += work - time.Millisecond
			lieUnread(Client)
			tr.response(messages[1])
			tr.end()
			if r := tr.want(want)[0]; r.Time != start || r.Queued != queued || r.Latency != queued+work {
				t.Errorf("%s began at %v and was queued for %v of %v, want %v, %v and %v", want, r.Time, r.Queued, r.Latency, start, queued, queued+work)
			}
		})
	}
}

func TestWaitingGroups(t *testing.T) {
	tr := newTrace(t, Server)
	open := func(path string) {
		tr.event.Conn++
		tr.event.Peer, tr.offsets = netip.AddrPortFrom(testPeer.Addr(), uint16(tr.event.Conn)), [2]uint64{}
		tr.request(get(path))
	}
	tr.event.Queued = time.Second
	open("/a")
	tr.event.Queued = 900 * time.Millisecond
	open("/a")
	tr.wait(time.Second)
	open("/a")
	if r := tr.wantWaiting("2 http GET /a")[0]; r.Latency != 2002*time.Millisecond || r.Peer.Port() != 0 {
		t.Errorf("got a wait of %v for %v, want 2.002s and no port", r.Latency, r.Peer)
	}
	// One old request must not make the others look as old.
	tr.wait(time.Minute)
	open("/a")
	tr.wait(time.Second)
	tr.wantWaiting("1 http GET /a", "3 http GET /a")

	for i := range 2 * maxGroups {
		tr.event.PID = uint32(i)
		open("/b")
	}
	tr.wait(time.Second)
	groups, total := tr.tracker.Waiting(tr.event.Time, func(r *Request) bool { return r.Route == "/b" }), uint32(0)
	for _, r := range groups {
		total += r.Weight
	}
	if len(groups) != maxGroups+1 || total != 2*maxGroups {
		t.Errorf("got %d requests in %d groups, want %d in %d", total, len(groups), 2*maxGroups, maxGroups+1)
	}
}

func TestLostResetEndsWaiting(t *testing.T) {
	tr, client := newTrace(t, Server), newHTTP2Peer()
	tr.request(http2.ClientPreface + client.get(1, "/canceled"))
	tr.offsets[toServer] += 13
	tr.request(client.get(3, "/next"))
	tr.wait(time.Minute)
	tr.wantWaiting("1 http2 GET /next")
}

// play runs a script of a protocol without a decoder: ">" is a message of the client, "." a short
// one, "P" a long one, "<" one of the server, and all else a pause. It calls check after each step.
func (tr *trace) play(script string, check func()) {
	const record = "\x17\x03\x03\x00\x20"
	for step := range strings.FieldsSeq(script) {
		switch step {
		case ">":
			tr.request(record + strings.Repeat("\xfe", 200))
		case ".":
			tr.request(record + strings.Repeat("\xfe", 34))
		case "P":
			tr.request(record + strings.Repeat("\xfe", 700))
		case "<":
			tr.response(record)
		default:
			pause, err := time.ParseDuration(step)
			if err != nil {
				tr.t.Fatal(err)
			}
			tr.wait(pause)
		}
		check()
	}
}

// takingTurns shows that the messages of a connection need replies.
const takingTurns = "> < 2s > < 2s > < 2s > < 5s "

func TestHealthyTrafficNeverWaits(t *testing.T) {
	for name, script := range map[string]string{
		"one way":                 strings.Repeat("> 2s ", 20),
		"one way after handshake": "> < > < > < > < > < " + strings.Repeat("> 2s ", 20),
		"server first":            "< 5s > < 5s",
		"goodbye":                 takingTurns + ">",
		"close_notify":            takingTurns + ". 5s",
		"acknowledgements":        takingTurns + ". 10s < . . 10s > < . 10s",
		"pings of the server":     strings.Repeat("< > 30s ", 20),
		"independent heartbeats":  strings.Repeat("> 10s < 20s ", 20),
		"pushes":                  takingTurns + strings.Repeat("< > 5s ", 20),
		"publisher":               takingTurns + "P 55s < P 2s P 2s P 40s",
		"consumer with a backlog": "> < 2s " + strings.Repeat("> 3s < ", 2) + strings.Repeat("> < 100ms ", 9) + "> 20s < > 20s",
		"some without reply":      strings.Repeat("> 2s > < 2s > < 2s > < 2s > < 2s ", 20),
	} {
		t.Run(name, func(t *testing.T) {
			bothSides(t, func(t *testing.T, tr *trace) {
				tr.play(script, func() { tr.wantWaiting() })
				tr.end()
				for _, r := range tr.rows {
					if r.Outcome == Unanswered || r.Latency > 2*time.Millisecond {
						t.Errorf("got a row that is %s after %v", r.Outcome, r.Latency)
					}
				}
			})
		})
	}
}

func TestShortMessageWithoutReply(t *testing.T) {
	const ack = "\x01\x00\x01\x00\x00\x00\x0d\x00\x3c\x00\x50\x00\x00\x00\x00\x00\x00\x00\x01\x00\xce" // of AMQP
	for message, want := range map[string][]string{ack: nil, "get key\r\n": {"1 unknown"}} {
		bothSides(t, func(_ *testing.T, tr *trace) {
			for range 2 * provingReplies {
				tr.request(message)
				tr.response("\x01")
				tr.wait(time.Second)
			}
			tr.request(message)
			tr.wait(time.Minute)
			tr.wantWaiting(want...)
		})
	}
}

func TestCompressedMySQL(t *testing.T) {
	const execute = "\x0a\x00\x00\x00\x17\x01\x00\x00\x00\x00\x01\x00\x00\x00"
	bothSides(t, func(_ *testing.T, tr *trace) {
		tr.offsets = [2]uint64{midstream, midstream}
		for range 5 {
			tr.request("\x0e\x00\x00\x00\x00\x00\x00")
			tr.request(execute)
			tr.response("\x0b\x00\x00\x01\x00\x00\x00\x07\x00\x00\x01\x00\x00\x00\x02\x00\x00\x00")
		}
		tr.end()
		tr.want("unknown -> unknown")
	})
}

func TestMisledDecoderReportsNoFailure(t *testing.T) {
	bothSides(t, func(_ *testing.T, tr *trace) {
		tr.request(get("/a"))
		tr.response("\x00\x01 is not HTTP\r\n\r\n")
		tr.wait(time.Minute)
		tr.request(get("/b"))
		tr.wait(time.Minute)
		tr.wantWaiting()
		tr.end()
		tr.want("http GET /a -> undecoded lost", "http GET /b -> undecoded lost")
	})
}

func TestTurnWithoutReply(t *testing.T) {
	bothSides(t, func(t *testing.T, tr *trace) {
		// outcomes lists the rows of the turns since its last call.
		outcomes := func() (s string) {
			for _, r := range tr.rows {
				if r.Outcome != Undecoded {
					s += fmt.Sprint(r.Outcome, " ", r.Latency.Round(time.Second), ";")
				}
			}
			tr.rows = nil
			return s
		}
		tr.offsets = [2]uint64{midstream, midstream}
		tr.play(takingTurns+"> 13s", func() {})
		tr.wantWaiting("1 tls")
		outcomes()
		tr.play("< 5s", func() { tr.wantWaiting() })

		// The event of this reply is lost.
		tr.play("> 2s", func() {})
		tr.offsets[toClient]++
		tr.play(">", func() { tr.wantWaiting() })

		// The client does not wait before it sends more.
		tr.play("2s > 2s > 2s", func() { tr.wantWaiting("1 tls") })
		tr.end()
		if got, want := outcomes(), "unknown 13s;unanswered 6s;"; got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	})
}

func TestFirstMessageWithoutReply(t *testing.T) {
	tr := newTrace(t, Client)
	tr.request("get key\r\n")
	tr.response("END\r\n")
	tr.end()
	tr.want("unknown -> unknown")

	tr.offsets = [2]uint64{}
	tr.request("get key\r\n")
	tr.wait(time.Second)
	tr.wantWaiting("1 unknown")
	tr.end()
	tr.want("unknown -> unanswered", "unknown -> undecoded unknown protocol")
}

func TestReplyIsReadBeforeSendReturns(t *testing.T) {
	tr := newTrace(t, Client)
	tr.play(takingTurns+"<", func() {})
	tr.event.Time -= 2 * time.Millisecond
	tr.play("> 5s", func() { tr.wantWaiting() })
	tr.play("> 5s", func() {})
	tr.wantWaiting("1 tls")
}
