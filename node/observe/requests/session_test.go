//go:build linux

package requests

import (
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"
)

// sessions has the rows for each recording of real programs in testdata.
var sessions = map[string][]string{
	"curl": {
		"http GET /file -> ok 200",
		"http HEAD /file -> ok 200",
		"http GET /file -> ok 304",
		"http POST /orders/{id} -> ok 201",
		"http GET /empty -> ok 204",
		"http GET /chunked -> ok 200",
		"http DELETE /broken/{id} -> error 503",
		"http GET /missing -> ok 404",
	},
	"node-http2": {
		"http2 GET /file -> ok 200",
		"http2 POST /orders/{id} -> ok 201",
		"http2 GET /broken -> error 503",
		"http2 GET /file -> ok 200",
		"http2 GET /broken -> error 503",
		"http2 GET /empty -> ok 204",
	},
	"php-fpm": {
		"fastcgi GET /wiki/Special:Search -> ok 200",
		"fastcgi POST /orders/{id} -> ok 200",
		"fastcgi GET /login -> ok 302",
		"fastcgi GET /broken -> error 500",
		"fastcgi GET /missing -> ok 404",
	},
	"php-fpm-once": {"fastcgi GET /once -> ok 200"},
	"psql": {
		"postgres CREATE CREATE TABLE t (id int PRIMARY KEY, v text) -> ok",
		"postgres INSERT INSERT INTO t VALUES (?) -> ok",
		"postgres INSERT INSERT INTO t VALUES (?) -> error 23505",
		"postgres COPY COPY t FROM STDIN -> ok",
		"postgres COPY COPY t TO STDOUT -> ok",
		"postgres SELECT SELECT repeat(?) FROM generate_series(?) -> ok",
		"postgres LISTEN LISTEN c ; NOTIFY c, ? -> ok",
		"postgres SELECT SELECT … -> error 42601",
	},
	"psql-login": {"postgres connect -> error 3D000"},
	"pgbench": {
		"postgres SELECT SELECT v FROM t WHERE id = ? -> ok",
		"postgres UPDATE UPDATE t SET v = ? WHERE id = ? -> ok",
		"postgres SELECT SELECT ? / (id - ?) FROM t -> error 22012",
		"postgres DELETE DELETE FROM t -> unanswered", // the client exits at the error
	},
	"pgjdbc": {
		"postgres SET SET extra_float_digits = ? -> ok",
		"postgres SET SET application_name = ? -> ok",
		"postgres CREATE CREATE TEMPORARY TABLE t (id int PRIMARY KEY, v text) -> ok",
		"postgres INSERT INSERT INTO t VALUES (?) -> ok",
		"postgres INSERT INSERT INTO t VALUES (?) -> ok",
		"postgres INSERT INSERT INTO t VALUES (?) -> error 23505",
		"postgres BEGIN BEGIN -> ok",
		"postgres SELECT SELECT id, v FROM t WHERE id > ? -> ok",
		"postgres SELECT SELECT id, v FROM t WHERE id > ? -> ok",
		"postgres SELECT SELECT id, v FROM t WHERE id > ? -> ok",
		"postgres COMMIT COMMIT -> ok",
		"postgres BEGIN BEGIN -> ok",
		"postgres SELECT SELECT missing FROM t -> error 42703",
	},
	"mariadb": {
		"mysql CREATE CREATE TABLE t (id int PRIMARY KEY, v text) -> ok",
		"mysql INSERT INSERT INTO t VALUES (?) -> ok",
		"mysql INSERT INSERT INTO t VALUES (?) -> error 1062",
		"mysql LOAD LOAD DATA LOCAL INFILE ? INTO TABLE t -> ok",
		"mysql SELECT SELECT id, repeat(v, ?) FROM t -> ok",
		"mysql SELECT SELECT ?; DELETE FROM t; SELECT v FROM t -> ok",
		"mysql SELECT SELECT … -> error 1054",
	},
	"mariadb-login": {"mysql connect -> error 1049"},
	"mariadb-jdbc": {
		"mysql SET set autocommit=?, sql_mode = ?(@@?) -> ok",
		"mysql SELECT SELECT @@max_allowed_packet,@@system_time_zone,@@time_zone,@@auto_increment_increment -> ok",
		"mysql CREATE CREATE TEMPORARY TABLE t (id int PRIMARY KEY, v text) -> ok",
		"mysql INSERT INSERT INTO t VALUES (?) -> ok",
		"mysql INSERT INSERT INTO t VALUES (?) -> ok",
		"mysql INSERT INSERT INTO t VALUES (?) -> error 1062",
		"mysql SET set autocommit=? -> ok",
		"mysql SELECT SELECT id, v FROM t WHERE id > ? -> ok",
		"mysql SELECT SELECT id, v FROM t WHERE id > ? -> ok",
		"mysql SELECT SELECT id, v FROM t WHERE id > ? -> ok",
		"mysql COMMIT COMMIT -> ok",
		// The driver tries a plain query after it has failed to prepare.
		"mysql SELECT SELECT missing FROM t -> error 1054",
		"mysql SELECT SELECT missing FROM t -> error 1054",
	},
	"redis-resp3": {
		"redis HELLO -> ok",
		"redis UNKNOWN -> error ERR",
		"redis UNKNOWN -> error ERR",
		"redis HSET -> ok",
		"redis HGETALL -> ok",
		"redis GET -> error WRONGTYPE",
		"redis GET -> ok",
		"redis MULTI -> ok",
		"redis INCR -> ok",
		"redis LPOP -> ok",
		"redis EXEC -> error WRONGTYPE",
		"redis BLPOP -> ok",
		"redis UNKNOWN -> error ERR",
	},
	"redis-pipeline":  slices.Repeat([]string{"redis HGETALL -> ok"}, 6),
	"redis-subscribe": {"redis SUBSCRIBE -> ok"},
}

// A segment is the bytes of one system call.
type segment struct {
	dir  direction
	data string
}

func loadSession(t testing.TB, name string) (segments []segment) {
	t.Helper()
	text, err := os.ReadFile("testdata/" + name + ".session")
	if err != nil {
		t.Fatal(err)
	}
	for line := range strings.Lines(string(text)) {
		data, err := strconv.Unquote(strings.TrimSpace(line[1:]))
		if err != nil {
			t.Fatal(err)
		}
		segments = append(segments, segment{direction(strings.IndexByte("><", line[0])), data})
	}
	return segments
}

func eachSession(t *testing.T, test func(t *testing.T, side Side, segments []segment, want []string)) {
	for name, want := range sessions {
		for _, side := range []Side{Client, Server} {
			t.Run(name+"/"+side.String(), func(t *testing.T) { test(t, side, loadSession(t, name), want) })
		}
	}
}

func TestSessions(t *testing.T) {
	eachSession(t, func(t *testing.T, side Side, segments []segment, want []string) {
		var sizes []string
		for _, limit := range []int{1 << 20, 100, 9, 5, 4, 3, 1} {
			tr := newTrace(t, side)
			for _, s := range segments {
				for part := range slices.Chunk([]byte(s.data), limit) {
					tr.move(s.dir, string(part), 0)
					tr.event.Time -= time.Millisecond - 1 // or single bytes would take seconds
				}
			}
			tr.end()
			var got []string
			for _, r := range tr.want(want...) {
				got = append(got, fmt.Sprint(r.RequestBytes, r.ResponseBytes, r.TraceID))
			}
			if sizes != nil && !slices.Equal(sizes, got) {
				t.Errorf("in pieces of %d bytes, the sizes and trace IDs are %q, want %q", limit, got, sizes)
			}
			sizes = got
		}
	})
}

// checkTruthful checks that the rows with an outcome are some of the right ones, in order.
// It returns how many there are.
func checkTruthful(t *testing.T, what string, rows []Request, want []string) (decoded int) {
	t.Helper()
	for i, line := range describe(rows) {
		r := rows[i]
		if r.Outcome == Undecoded || r.Outcome == Unanswered || r.Protocol == "unknown" {
			// Only the server's error tells that the words in this statement are not names.
			if strings.Contains(line, "secret") && r.Statement != "SELECT ? ? secret secret" {
				t.Errorf("%s: the row %q has a secret", what, line)
			}
			continue
		}
		// A statement may be cut short or unknown.
		request, result, _ := strings.Cut(line, " -> ")
		request, _, _ = strings.Cut(request, "…")
		if r.Statement == "" && (r.Operation == "EXECUTE" || r.Operation == "QUERY") {
			request = r.Protocol
		}
		next := slices.IndexFunc(want, func(w string) bool {
			return strings.HasPrefix(w, request) && (r.Outcome == Unknown || strings.HasSuffix(w, " -> "+result))
		})
		if next < 0 {
			t.Errorf("%s: wrong row %q in\n%s", what, line, strings.Join(describe(rows), "\n"))
			return decoded
		}
		want = want[next+1:]
		decoded++
	}
	return decoded
}

func TestLostEvents(t *testing.T) {
	eachSession(t, func(t *testing.T, side Side, segments []segment, want []string) {
		for first := range segments {
			for count := 1; count <= 3; count++ {
				tr := newTrace(t, side)
				for i, s := range segments {
					if i >= first && i < first+count {
						tr.offsets[s.dir] += uint64(len(s.data))
					} else {
						tr.move(s.dir, s.data, 0)
					}
				}
				tr.end()
				what := fmt.Sprintf("without %d events from number %d", count, first)
				decoded := checkTruthful(t, what, tr.rows, want)
				if recovers := !strings.HasPrefix(want[0], "http2"); recovers && decoded < len(want)-2*count-4 {
					t.Errorf("%s: only %d requests are decoded:\n%s", what, decoded, strings.Join(describe(tr.rows), "\n"))
				}
			}
		}
	})
}

func TestOldConnections(t *testing.T) {
	eachSession(t, func(t *testing.T, side Side, segments []segment, want []string) {
		for first := range segments {
			tr := newTrace(t, side)
			tr.offsets = [2]uint64{1 << 32, 1 << 32}
			for _, s := range segments[first:] {
				tr.move(s.dir, s.data, 0)
			}
			tr.end()
			decoded := checkTruthful(t, fmt.Sprint("from event ", first), tr.rows, want)
			if recovers := !strings.HasPrefix(want[0], "http2"); recovers && decoded < len(want)-first-3 {
				t.Errorf("from event %d: only %d requests are decoded:\n%s", first, decoded, strings.Join(describe(tr.rows), "\n"))
			}
		}
	})
}

func TestShortCapture(t *testing.T) {
	eachSession(t, func(t *testing.T, side Side, segments []segment, want []string) {
		for limit := 128; limit < 700; limit++ {
			tr := newTrace(t, side)
			for _, s := range segments {
				seen := s.data[:min(limit, len(s.data))]
				tr.move(s.dir, seen, len(s.data)-len(seen))
			}
			tr.end()
			checkTruthful(t, fmt.Sprint("with prefixes of ", limit), tr.rows, want)
			if t.Failed() {
				return
			}
		}
	})
}

// TestDamagedSessions changes bytes and cuts events anywhere, which gets deeper into the decoders
// than a few seconds of fuzzing do.
func TestDamagedSessions(t *testing.T) {
	eachSession(t, func(t *testing.T, side Side, segments []segment, _ []string) {
		for seed := range uint64(200) {
			random, tr := rand.New(rand.NewPCG(seed, 0)), newTrace(t, side)
			for _, s := range segments {
				data, cut := []byte(s.data), random.IntN(len(s.data))
				switch random.IntN(12) {
				case 0:
					data[cut] = byte(random.Uint32())
				case 1:
					data[cut%10] = []byte{0, 1, 5, 0xfb, 0xfe, 0xff}[random.IntN(6)]
				case 2:
					tr.move(s.dir, s.data[:cut], len(data)-cut)
					continue
				case 3:
					other := segments[random.IntN(len(segments))]
					tr.move(other.dir, other.data, 0)
				}
				tr.move(s.dir, string(data[:cut]), 0)
				tr.move(s.dir, string(data[cut:]), 0)
			}
			tr.end()
		}
	})
}

// FuzzTracker takes a series of events: a byte of flags, two of length, and the data.
func FuzzTracker(f *testing.F) {
	for name := range sessions {
		var seed []byte
		for _, s := range loadSession(f, name) {
			seed = append(append(seed, byte(s.dir), byte(len(s.data)>>8), byte(len(s.data))), s.data...)
		}
		f.Add(seed, true)
		f.Add(seed, false)
	}
	f.Add(append([]byte{0x10, 0, 19}, "\x00\x01\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00\x01a\x00\x00\x01\x00\x01"...), true)
	f.Fuzz(func(t *testing.T, script []byte, client bool) {
		tr := newTrace(t, Server)
		if client {
			tr.event.Side = Client
		}
		for len(script) >= 3 {
			flags, n := script[0], min(int(script[1])<<8|int(script[2]), len(script)-3)
			data, dir := script[3:3+n], direction(flags&1)
			script = script[3+n:]
			tr.offsets[dir] += uint64(flags & 2)
			switch flags >> 4 {
			case 1:
				tr.event.Sent, tr.event.Data, tr.event.Size = dir == toServer, data, n
				tr.add(Datagram)
			case 2:
				tr.wait(turnSilence)
			case 3:
				tr.add(Kind(flags & 7))
			default:
				tr.move(dir, string(data), []int{0, 1, 100, 1 << 24}[flags>>2&3])
			}
		}
		tr.end()
	})
}
