//go:build linux

package requests

import (
	"encoding/binary"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgproto3"
)

func pg(t *testing.T, messages ...pgproto3.Message) string {
	t.Helper()
	var b []byte
	for _, m := range messages {
		var err error
		if b, err = m.Encode(b); err != nil {
			t.Fatal(err)
		}
	}
	return string(b)
}

var (
	pgReady    = &pgproto3.ReadyForQuery{TxStatus: 'I'}
	pgComplete = &pgproto3.CommandComplete{CommandTag: []byte("UPDATE 1")}
	pgExecute  = []pgproto3.Message{&pgproto3.Bind{PreparedStatement: "s"}, &pgproto3.Execute{}, &pgproto3.Sync{}}
	pgExecuted = []pgproto3.Message{&pgproto3.BindComplete{}, pgComplete, pgReady}
)

func TestPostgresPrepared(t *testing.T) {
	bothSides(t, func(t *testing.T, tr *trace) {
		tr.request(pg(t, pgExecute...))
		tr.response(pg(t, pgExecuted...))
		tr.want("postgres UPDATE -> ok") // prepared before the first event

		// asyncpg prepares with a Flush.
		tr.request(pg(t, &pgproto3.Parse{Name: "s", Query: "UPDATE t SET a = $1"}, &pgproto3.Describe{ObjectType: 'S', Name: "s"}, &pgproto3.Flush{}))
		tr.response(pg(t, &pgproto3.ParseComplete{}, &pgproto3.ParameterDescription{}, &pgproto3.NoData{}))
		tr.wait(time.Minute)
		tr.request(pg(t, pgExecute...))
		tr.response(pg(t, pgExecuted...))
		if r := tr.want("postgres UPDATE UPDATE t SET a = ? -> ok")[0]; r.Latency != time.Millisecond {
			t.Errorf("the latency is %v, want that of the execution", r.Latency)
		}

		// A deferred constraint fails at the Sync.
		tr.response(pg(t, &pgproto3.NotificationResponse{Channel: "c"}))
		tr.request(pg(t, pgExecute...))
		tr.response(pg(t, &pgproto3.BindComplete{}, pgComplete, &pgproto3.ErrorResponse{Code: "23503", Message: "secret"}, pgReady))
		tr.request(pg(t, pgExecute...))
		tr.response(pg(t, &pgproto3.ErrorResponse{Severity: "FATAL", Code: "57P01"}))
		tr.end()
		tr.want("postgres UPDATE UPDATE t SET a = ? -> error 23503", "postgres UPDATE UPDATE t SET a = ? -> error 57P01")
	})
}

func TestPostgresExtendedCopy(t *testing.T) {
	bothSides(t, func(t *testing.T, tr *trace) {
		for range 2 {
			tr.request(pg(t, &pgproto3.Parse{Name: "s", Query: "COPY t FROM STDIN"}) + pg(t, pgExecute...))
			tr.response(pg(t, &pgproto3.ParseComplete{}, &pgproto3.BindComplete{}, &pgproto3.CopyInResponse{}))
			tr.request(pg(t, &pgproto3.CopyData{Data: []byte("secret")}, &pgproto3.CopyDone{}, &pgproto3.Sync{}))
			tr.response(pg(t, pgComplete, pgReady))
			tr.want("postgres COPY COPY t FROM STDIN -> ok")
		}
	})
}

func TestPostgresTLS(t *testing.T) {
	tr := newTrace(t, Client)
	tr.request(pg(t, &pgproto3.SSLRequest{}))
	tr.response("S")
	tr.request(clientHello)
	tr.response(serverHello)
	tr.request(finishedAndData)
	tr.end()
	tr.want("tls -> unknown")

	tr = newTrace(t, Client)
	tr.request(pg(t, &pgproto3.SSLRequest{}))
	tr.wait(time.Minute)
	tr.wantWaiting("1 postgres connect")
	tr.end()
	tr.want("postgres connect -> unanswered")
}

// packets returns MySQL packets whose numbers begin with first.
func packets(first byte, bodies ...string) string {
	var b []byte
	for i, body := range bodies {
		b = append(binary.LittleEndian.AppendUint32(b, uint32(len(body))|uint32(first+byte(i))<<24), body...)
	}
	return string(b)
}

func TestMySQLResults(t *testing.T) {
	const (
		column, row = "\x03def", "\x06secret"
		eof         = "\xfe\x00\x00\x02\x00"
		okAsEOF     = "\xfe\x00\x00\x02\x00\x00\x00"
		failure     = "\xff\x25\x05#70100secret"
	)
	for name, tc := range map[string]struct{ response, want string }{
		"EOF":             {packets(1, "\x01", column, eof, row, "\x00", eof), "ok"},
		"no EOF":          {packets(1, "\x01", column, row, okAsEOF), "ok"},
		"no EOF, no rows": {packets(1, "\x01", column, okAsEOF), "ok"},
		"cached columns":  {packets(1, "\x02\x00", eof, row, eof), "ok"},
		"cursor":          {packets(1, "\x01", column, "\xfe\x00\x00\x42\x00"), "ok"},
		"killed":          {packets(1, "\x01", column, row, failure), "error 1317"},
		"huge row":        {packets(1, "\x01", column, strings.Repeat("\xfe", myMaxPacket), failure, okAsEOF), "ok"},
	} {
		t.Run(name, func(t *testing.T) {
			tr := newTrace(t, Server)
			for range 2 {
				tr.request(packets(0, "\x03\x00\x01SELECT a FROM t")) // with no query attributes
				tr.response(tc.response)
				if r := tr.want("mysql SELECT SELECT a FROM t -> " + tc.want)[0]; r.ResponseBytes != uint64(len(tc.response)) {
					t.Errorf("the response has %d bytes, want %d", r.ResponseBytes, len(tc.response))
				}
			}
			tr.request(packets(0, "\x03\x01\x01\x00\x01\xfe\x00\x01a\x0dSELECT secretSELECT 1"))
			tr.response(tc.response)
			tr.want("mysql QUERY -> " + tc.want)
		})
	}
}

func resp(words ...string) string {
	s := fmt.Sprintf("*%d\r\n", len(words))
	for _, word := range words {
		s += fmt.Sprintf("$%d\r\n%s\r\n", len(word), word)
	}
	return s
}

func TestRedisWaiting(t *testing.T) {
	bothSides(t, func(_ *testing.T, tr *trace) {
		tr.request(resp("blpop", "jobs", "0") + "PING\r\n")
		tr.wait(time.Minute)
		tr.wantWaiting("1 redis BLPOP")
		tr.response(resp("jobs", "1") + "+PONG\r\n")
		tr.request(resp("GET", "a"))
		tr.response(">2\r\n$10\r\ninvalidate\r\n_\r\n|1\r\n+ttl\r\n:1\r\n!10\r\nOOM secret\r\n")
		tr.request(resp("SUBSCRIBE", "a", "b") + resp("PING"))
		tr.response(resp("subscribe", "a", "1") + resp("message", "a", "x") + resp("subscribe", "b", "2"))
		tr.response(resp("message", "a", "y"))
		tr.end()
		tr.want("redis BLPOP -> ok", "redis PING -> ok", "redis GET -> error OOM", "redis SUBSCRIBE -> ok", "redis PING -> unanswered")
	})
}

func TestRedisStreamReads(t *testing.T) {
	bothSides(t, func(_ *testing.T, tr *trace) {
		for _, command := range []string{
			"XREAD COUNT 10 STREAMS jobs 0", "XREAD BLOCK 0 STREAMS jobs $",
			"XREADGROUP GROUP g c COUNT 1 STREAMS tasks >", "xreadgroup group g c count 1 block 5000 streams tasks >",
		} {
			tr.request(resp(strings.Fields(command)...))
			tr.response("*-1\r\n")
		}
		tr.want("redis XREAD without BLOCK -> ok", "redis XREAD -> ok", "redis XREADGROUP without BLOCK -> ok", "redis XREADGROUP -> ok")
	})
}

// The first response that is seen on a shared connection can be to any earlier command.
func TestRedisOldBusyConnection(t *testing.T) {
	tr := newTrace(t, Client)
	tr.offsets = [2]uint64{1 << 32, 1 << 32}
	tr.request(resp("GET", "a"))
	tr.request(resp("SET", "a", "1"))
	tr.response("-WRONGTYPE for an older command\r\n")
	tr.response("$-1\r\n+OK\r\n")
	tr.wait(redisSettleTime)
	tr.request(resp("DEL", "a"))
	tr.request(resp("INCR", "a"))
	tr.response(":1\r\n-ERR no\r\n")
	tr.want("redis GET -> undecoded lost", "redis SET -> undecoded lost", "redis DEL -> ok", "redis INCR -> error ERR")
}

func TestPostgresSkipsAfterError(t *testing.T) {
	tr := newTrace(t, Client)
	execute := pg(t, pgExecute[:2]...)
	tr.request(pg(t, &pgproto3.Parse{Name: "s", Query: "DELETE FROM t"}) + execute + execute + pg(t, pgExecute...) + pg(t, pgExecute...))
	tr.response(pg(t, &pgproto3.ErrorResponse{Code: "42P01"}, pgReady) + pg(t, pgExecuted...))
	const row = "postgres DELETE DELETE FROM t -> "
	tr.want(row+"error 42P01", row+"unanswered skipped", row+"unanswered skipped", row+"ok")
}
