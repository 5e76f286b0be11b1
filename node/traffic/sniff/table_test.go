//go:build linux

package sniff

import (
	"bytes"
	"fmt"
	"math"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"gvisor.dev/gvisor/pkg/tcpip/header"
	"gvisor.dev/gvisor/pkg/tcpip/seqnum"

	_ "trivet/test/kit/strict"
)

const (
	syn, ack, fin, rst = header.TCPFlagSyn, header.TCPFlagAck, header.TCPFlagFin, header.TCPFlagRst
	testPort           = 8080
)

// A journal is a Handler that keeps the events of all connections, and their bytes with "?" for gaps.
type journal struct {
	events []string
	bytes  [2][]byte
}

func (j *journal) Advance(Progress) {}
func (j *journal) Close()           { j.events = append(j.events, "close") }

func (j *journal) Accept(c Conn) Stream {
	j.events = append(j.events, fmt.Sprintf("accept joined=%t", c.Joined))
	return j
}

func (j *journal) Data(s Segment) {
	j.bytes[s.Direction] = append(j.bytes[s.Direction], s.Data...)
	j.events = append(j.events, fmt.Sprintf("%c%d %s unacked=%d", "><"[s.Direction], s.Seq, s.Data, s.Unacked))
}

func (j *journal) Gap(d Direction, n int) {
	j.bytes[d] = append(j.bytes[d], strings.Repeat("?", n)...)
	j.events = append(j.events, fmt.Sprintf("%cgap %d", "><"[d], n))
}

func (j *journal) End(d Direction, reset bool, _ time.Time) {
	j.events = append(j.events, fmt.Sprintf("%cend reset=%t", "><"[d], reset))
}

func newPacket(d Direction, flags header.TCPFlags, seq, acked uint32, data string) packet {
	ends := [2]endpoint{{port: 40000}, {port: testPort}}
	return packet{from: ends[d], to: ends[d.reverse()], flags: flags, seq: seqnum.Value(seq), ack: seqnum.Value(acked), data: []byte(data)}
}

func TestTable(t *testing.T) {
	in := func(flags header.TCPFlags, seq, acked uint32, data string) packet {
		return newPacket(Input, flags, seq, acked, data)
	}
	out := func(flags header.TCPFlags, seq, acked uint32, data string) packet {
		return newPacket(Output, flags, seq, acked, data)
	}
	damaged := func(p packet) packet {
		p.needsCheck = true
		return p
	}
	open := func(packets ...packet) []packet {
		return append([]packet{in(syn, 9, 0, ""), out(syn|ack, 49, 10, ""), in(ack, 10, 50, "")}, packets...)
	}
	const accept, request, response = "accept joined=false", ">10 ab unacked=0", "<50 x unacked=0"
	for name, tc := range map[string]struct {
		packets []packet
		want    []string
	}{
		"late copy after the end": {
			open(in(ack, 10, 50, "ab"), out(ack|fin, 50, 12, "x"), in(ack|fin, 12, 52, ""), out(ack, 52, 13, ""),
				in(ack, 10, 50, "ab"), out(ack, 52, 13, ""), in(ack, 10, 50, "ab"), out(rst, 50, 0, "")),
			[]string{accept, request, response, "<end reset=false", ">end reset=false", "close"},
		},
		"late SYN after the end":            {[]packet{in(syn, 9, 0, ""), out(ack, 52, 13, "")}, nil},
		"late copy from before the capture": {[]packet{in(ack, 10, 50, "ab"), out(rst, 50, 0, "")}, nil},
		"late copy of an answered request":  {[]packet{in(ack, 10, 50, "ab"), out(ack, 51, 12, "")}, nil},
		"acknowledged in parts": {
			open(in(ack, 10, 50, "ab"), out(ack, 50, 11, ""), in(ack, 11, 50, "b"), out(ack, 50, 12, "x")),
			[]string{accept, request, response},
		},
		"late SYN": {
			open(in(syn, 999, 0, ""), in(ack, 10, 50, "ab"), out(ack, 50, 12, "x")),
			[]string{accept, request, response},
		},
		"never acknowledged": {open(in(ack, 10, 50, "ab"), out(ack, 50, 10, "")), nil},
		"damaged copy comes first": {
			open(damaged(in(ack, 10, 50, "aX")), in(ack, 10, 50, "ab"), out(ack, 50, 12, "x")),
			[]string{accept, request, response},
		},
		"damaged copy comes last": {
			open(in(ack, 10, 50, "ab"), damaged(in(ack, 10, 50, "aX")), out(ack, 50, 12, "x")),
			[]string{accept, request, response},
		},
		"copies differ without a cause": {
			open(in(ack, 10, 50, "aX"), in(ack, 10, 50, "ab"), out(ack, 50, 12, "x")),
			[]string{accept, ">gap 2", response},
		},
		"discarded FIN": {
			open(in(ack|fin, 10, 50, ""), in(ack, 10, 50, "ab"), out(ack, 50, 12, "x")),
			[]string{accept, request, response},
		},
		"acknowledgment of what was not sent": {
			open(in(ack, 10, 50, "ab"), in(ack, 12, 900, ""), out(ack, 50, 12, "x")),
			[]string{accept, request, response},
		},
		"resets that the server ignores": {
			open(in(ack, 10, 50, "ab"), in(rst, 1<<31, 0, ""), in(rst, 13, 0, ""), damaged(in(rst, 12, 0, "")), out(ack, 50, 12, "x")),
			[]string{accept, request, response},
		},
		"reset before the acknowledgment": {
			open(in(ack, 10, 50, "ab"), in(rst, 12, 0, "")),
			[]string{accept, request, ">end reset=true", "close"},
		},
		"reset after a missed response": {
			open(in(ack, 10, 50, "ab"), out(ack, 50, 12, ""), out(ack|rst, 55, 12, "")), []string{accept, request, "<gap 5", "<end reset=true", "close"},
		},
		"FIN overtakes the request": {
			open(in(ack|fin, 12, 50, ""), out(ack, 50, 10, ""), in(ack, 10, 50, "ab"), out(ack, 50, 13, "x")),
			[]string{accept, request, ">end reset=false", response},
		},
		"whole": {
			[]packet{
				in(syn, 9, 0, ""), out(syn|ack, 49, 10, ""), in(ack, 10, 50, "ab"), in(ack, 10, 50, "abc"), out(ack|fin, 50, 12, "x"),
				in(ack|fin, 13, 52, ""), out(ack, 52, 14, ""),
			},
			[]string{"accept joined=false", ">10 ab unacked=0", "<50 x unacked=0", "<end reset=false", ">12 c unacked=2", ">end reset=false", "close"},
		},
		"a gap precedes the reply": {
			[]packet{in(ack, 10, 50, "a"), in(ack, 13, 50, "d"), out(ack, 50, 16, "x")},
			[]string{"accept joined=true", ">10 a unacked=0", ">gap 2", ">13 d unacked=0", ">gap 2", "<50 x unacked=0"},
		},
		"addresses used again": {
			[]packet{
				in(ack, 10, 50, "a"), out(ack, 50, 11, ""),
				in(syn, 99, 0, ""), out(syn|ack, 199, 100, ""), in(ack, 100, 200, "b"), out(ack|rst, 200, 101, ""),
			},
			[]string{"accept joined=true", ">10 a unacked=0", "close", "accept joined=false", ">100 b unacked=0", "<end reset=true", "close"},
		},
		"hidden caller": {[]packet{out(syn|ack, 49, 10, ""), out(ack, 50, 12, "x"), out(ack|fin, 51, 12, ""), in(ack, 13, 52, "")}, nil},
	} {
		j := new(journal)
		table := newTable(Config{Port: testPort}, j, nil)
		for _, p := range tc.packets {
			table.add(&p)
		}
		if diff := cmp.Diff(tc.want, j.events); diff != "" {
			t.Errorf("%s (-want +got):\n%s", name, diff)
		}
	}
}

// Whatever the order, the overlaps and the losses, each byte that was captured is delivered at its place.
func TestTableReassemblesAcrossWraparound(t *testing.T) {
	for seed := range uint64(200) {
		r := rand.New(rand.NewPCG(seed, 0))
		sent, start := make([]byte, 500), math.MaxUint32-r.Uint32N(500)
		for i := range sent {
			sent[i] = 'a' + byte(r.IntN(26))
		}
		j, want := new(journal), bytes.Repeat([]byte("?"), len(sent))
		table := newTable(Config{Port: testPort}, j, nil)
		add := func(p packet) { table.add(&p) }
		add(newPacket(Input, syn, start-1, 0, ""))
		add(newPacket(Output, syn|ack, 0, start, ""))
		for range r.IntN(60) {
			from := r.IntN(len(sent))
			to := min(from+1+r.IntN(50), len(sent))
			copy(want[from:], sent[from:to])
			add(newPacket(Input, ack, start+uint32(from), 1, string(sent[from:to])))
		}
		add(newPacket(Output, ack, 1, start+uint32(len(sent)), ""))
		if !bytes.Equal(j.bytes[Input], want) || table.heldBytes != 0 {
			t.Fatalf("seed %d: got %s and %d held bytes, want %s and none", seed, j.bytes[Input], table.heldBytes, want)
		}
	}
}

func FuzzDecode(f *testing.F) {
	f.Add(append([]byte{0x45, 9: 6, 32: 0x50, 39: 0}, "data"...))
	f.Add([]byte{0x60, 40: 6, 60: 0x50, 70: 0})
	f.Fuzz(func(t *testing.T, b []byte) {
		if p := new(packet); p.decode(b, len(b)) && p.cut != 0 {
			t.Errorf("a whole packet lacks %d bytes", p.cut)
		}
	})
}
