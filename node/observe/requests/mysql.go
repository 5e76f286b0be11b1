//go:build linux

package requests

import (
	"bytes"
	"encoding/binary"
	"strconv"
	"time"
)

// The packets are described in https://mariadb.com/kb/en/clientserver-protocol.

const (
	myHeaderSize = 4
	// myMaxPacket is the length of a packet that the next one continues.
	myMaxPacket = 1<<24 - 1
)

// Commands.
const (
	myQuit            = 0x01
	myQuery           = 0x03
	myFieldList       = 0x04
	myPing            = 0x0e
	myChangeUser      = 0x11
	myBinlogDump      = 0x12
	myPrepare         = 0x16
	myExecute         = 0x17
	mySendLongData    = 0x18
	myCloseStatement  = 0x19
	myFetch           = 0x1c
	myBinlogDumpGTID  = 0x1e
	myResetConnection = 0x1f
	myBulkExecute     = 0xfa
)

// First bytes of responses.
const (
	myOK        = 0x00
	myLocalFile = 0xfb
	myEOF       = 0xfe
	myError     = 0xff
)

// Capabilities and status flags.
const (
	myProtocol41  = 1 << 9
	myCompression = 1<<5 | 1<<26

	myMoreResults  = 1 << 3
	myCursorExists = 1 << 6
)

// Steps of an exchange, named after the next expected packet.
const (
	// myAwaitResult awaits an OK or the number of columns of a result.
	myAwaitResult uint8 = iota
	// myAwaitColumns awaits count definitions, and then perhaps an EOF packet.
	myAwaitColumns
	myAwaitRows
	// myAwaitFile awaits the OK after the client has sent a file.
	myAwaitFile
	myAwaitLogin
	myAwaitPrepared
	// myAwaitDefinitions awaits count definitions of a prepared statement.
	myAwaitDefinitions
	myAwaitPacket
)

func myLength(h []byte) int { return int(h[0]) | int(h[1])<<8 | int(h[2])<<16 }

var (
	myRequests  = format{myHeaderSize, func(h []byte) (int, int, bool) { return myLength(h), maxQuery, true }}
	myResponses = format{myHeaderSize, func(h []byte) (int, int, bool) { return myLength(h), 32, true }}
)

// myLastStatement is the ID by which MariaDB knows the statement that was prepared last.
var myLastStatement = []byte{0xff, 0xff, 0xff, 0xff}

func startsMySQL(data []byte) bool {
	if len(data) <= myHeaderSize || myLength(data) == 0 {
		return false
	}
	body := data[myHeaderSize:]
	body = body[:min(len(body), myLength(data))]
	if data[3] != 0 {
		return isMySQLLogin(data[3], myLength(data), body)
	}
	switch body[0] {
	case myQuery, myPrepare:
		return startsSQL(myQueryText(body), dialectMySQL)
	case myExecute:
		// An ID, flags, and a count of iterations that is always 1.
		return len(body) >= 10 && body[5] < 16 && binary.LittleEndian.Uint32(body[6:]) == 1
	}
	return false
}

// isMySQLLogin matches a HandshakeResponse, which is the second packet or, in TLS, the third.
// Its first 32 bytes alone ask for TLS.
func isMySQLLogin(sequence byte, length int, body []byte) bool {
	if sequence > 2 || length <= 32 || len(body) < 28 {
		return false
	}
	capabilities := binary.LittleEndian.Uint32(body)
	return capabilities&myProtocol41 != 0 && bytes.Count(body[9:28], []byte{0}) == 19
}

// startsCompressedMySQL matches a login that asks for compression, or a frame of that protocol
// with a command that was too short to compress. Such a command would pass for an ordinary one.
func startsCompressedMySQL(data []byte) bool {
	const frameHeaderSize = myHeaderSize + 3 // the length before compression follows, or 0
	if len(data) <= frameHeaderSize+myHeaderSize {
		return false
	}
	body, packet := data[myHeaderSize:], data[frameHeaderSize:]
	if data[3] != 0 {
		return isMySQLLogin(data[3], myLength(data), body) && binary.LittleEndian.Uint32(body)&myCompression != 0
	}
	return myLength(body) == 0 && myLength(packet) > 0 && packet[3] == 0 && myLength(data) == myHeaderSize+myLength(packet)
}

// myQueryText returns the SQL of a command, or nil if values of query attributes precede it.
func myQueryText(body []byte) []byte {
	// The number of attributes is followed by a 1, which is not a part of any statement.
	switch {
	case len(body) < 3 || body[2] != 1:
		return body[1:]
	case body[1] == 0:
		return body[3:]
	}
	return nil
}

// mysqlCodec decodes the protocol of MySQL and MariaDB.
//
// It does not need the handshake, which it often misses: an EOF packet has 5 bytes, and the OK
// packet that CLIENT_DEPRECATE_EOF puts in its place has more.
type mysqlCodec struct {
	pipeline
	requests, responses framer
	byID                prepared
	// continued is set for each direction whose next packet continues the one before.
	continued [2]bool
	// sequence is the number of the latest packet of the response.
	sequence byte
}

func newMySQL(c *conn) decoder {
	m := new(mysqlCodec)
	return m.init(c, m, "mysql", time.Second)
}

func (c *mysqlCodec) startsRequest(data []byte) bool { return startsMySQL(data) }
func (c *mysqlCodec) skim(*exchange, []byte) bool    { return false }

func (c *mysqlCodec) size() int {
	return entrySize + cap(c.requests.body) + cap(c.responses.body) + c.byID.size()
}

func (c *mysqlCodec) reset(dir direction) {
	c.continued[dir] = false
	if dir == toServer {
		c.requests = framer{}
		c.byID.remove(string(myLastStatement))
	} else {
		c.responses = framer{}
	}
}

func (c *mysqlCodec) request(in *input) {
	m, r := c.requests.next(in, &myRequests)
	if r == exhausted {
		return
	}
	x := c.last()
	sendsFile := x != nil && x.step == myAwaitFile
	if r != complete {
		c.badRequest(r, sendsFile || c.continued[toServer])
		return
	}
	continued := c.continued[toServer]
	// A packet of the maximum length is continued by the next packet.
	c.continued[toServer] = m.length == myMaxPacket
	switch {
	case continued || sendsFile:
		// The packet belongs to the latest request.
	case x == nil && isMySQLLogin(m.header[3], m.length, m.body):
		x = c.begin(m.start)
		x.Operation, x.auxiliary, x.step = "connect", true, myAwaitLogin
	case m.header[3] != 0 && x != nil && x.step == myAwaitLogin:
		// Authentication may take several round trips.
	case m.header[3] != 0 || len(m.body) == 0 || (m.body[0] > myResetConnection && m.body[0] != myBulkExecute):
		// A command has sequence number 0 and starts with a known code.
		c.badRequest(invalid, false)
		return
	case !c.command(&m, in):
		return
	}
	c.extend(m.size())
}

// command handles the first packet of a command, and reports whether a response follows.
func (c *mysqlCodec) command(m *message, in *input) bool {
	id := m.body[1:min(len(m.body), 5)]
	switch m.body[0] {
	case myCloseStatement:
		c.byID.remove(string(id))
		return false
	case myQuit, mySendLongData:
		return false
	case myBinlogDump, myBinlogDumpGTID:
		// The server streams replication events from here on.
		c.conn.leaveProtocol(in)
		return false
	}

	x := c.begin(m.start)
	switch m.body[0] {
	case myQuery:
		c.setStatement(x, c.conn.tracker.statement(myQueryText(m.body), dialectMySQL, m.truncated()))
	case myPrepare:
		s := c.conn.tracker.statement(m.body[1:], dialectMySQL, m.truncated())
		// The statement's ID comes only with the response.
		c.byID.put(myLastStatement, s)
		c.setStatement(x, s)
		x.auxiliary, x.step = true, myAwaitPrepared
	case myExecute, myBulkExecute:
		c.setStatement(x, c.byID.get(id))
	case myFetch:
		c.setStatement(x, statement{"FETCH", c.byID.get(id).text})
		x.step = myAwaitRows
	case myPing:
		x.Operation, x.step = "PING", myAwaitPacket
	case myFieldList:
		x.auxiliary, x.step = true, myAwaitRows
	case myChangeUser:
		x.Operation, x.auxiliary, x.step = "connect", true, myAwaitLogin
	default:
		x.auxiliary, x.step = true, myAwaitPacket
	}
	c.commit(x)
	return true
}

func (c *mysqlCodec) response(in *input) {
	x := c.head()
	// The EOF packet after a prepared statement's definitions comes when its exchange is over.
	// It is told by its length, which a response that is early cannot have.
	if x == nil && c.responses.isIdle() && (len(in.data) == 0 || in.data[0] != 5) {
		c.surplus(in)
		return
	}
	m, r := c.responses.next(in, &myResponses)
	if r == exhausted {
		return
	}
	if r != complete || isUnreadablePacket(x, &m) {
		known := x != nil && x.ResponseBytes > 0
		if known {
			x.ResponseBytes += m.size()
		}
		c.badResponse(hidden, in, known)
		return
	}
	isEOF := m.length == 5 && m.body[0] == myEOF
	if !c.followSequence(x, m.header[3], isEOF, in) {
		return
	}
	x.ResponseBytes += m.size()
	continued := c.continued[toClient]
	c.continued[toClient] = m.length == myMaxPacket
	if !continued && len(m.body) > 0 && c.answer(x, &m, isEOF) {
		c.finish(in.time)
	}
}

// isUnreadablePacket reports whether too little of m was captured to tell its kind. x may be nil.
func isUnreadablePacket(x *exchange, m *message) bool {
	// The first bytes of a packet tell its kind. A packet that is this long can only be a row.
	return len(m.body) < min(m.length, 3) && (x == nil || x.step != myAwaitRows || m.length < 1<<10)
}

// followSequence records the sequence number of a packet, and reports whether the packet belongs to the
// response to x, which may be nil. A packet that is out of sequence counts as a bad response.
func (c *mysqlCodec) followSequence(x *exchange, sequence byte, isEOF bool, in *input) bool {
	first := x == nil || x.ResponseBytes == 0
	previous := c.sequence
	c.sequence = sequence
	switch {
	case first && isEOF && sequence != 1:
		return false // it ends the definitions of an earlier exchange
	case x == nil:
		c.badResponse(invalid, in, false)
		return false
	case x.step == myAwaitLogin || x.step == myAwaitFile || x.RequestBytes > myMaxPacket:
		// The client's packets have taken numbers.
	case (first && sequence != 1) || (!first && sequence != previous+1):
		c.badResponse(invalid, in, false)
		return false
	}
	return true
}

// answer applies a packet of the response to x, and reports whether it is the last.
func (c *mysqlCodec) answer(x *exchange, m *message, isEOF bool) bool {
	b := m.body
	if b[0] == myError && len(b) >= 3 {
		return applyMySQLError(x, binary.LittleEndian.Uint16(b[1:]))
	}

	switch x.step {
	case myAwaitLogin:
		return b[0] == myOK
	case myAwaitPrepared:
		if len(b) < 9 {
			return true
		}
		c.byID.put(b[1:5], statement{x.Operation, x.Statement})
		x.step, x.count = myAwaitDefinitions, int(binary.LittleEndian.Uint16(b[5:]))+int(binary.LittleEndian.Uint16(b[7:]))
		return x.count == 0
	case myAwaitDefinitions:
		if !isEOF {
			x.count--
		}
		return x.count == 0
	case myAwaitResult, myAwaitFile:
		return startMySQLResult(x, m)
	case myAwaitColumns:
		if x.count > 0 {
			x.count--
			return false
		}
		x.step = myAwaitRows
		if isEOF {
			return myStatus(m)&myCursorExists != 0
		}
		fallthrough
	case myAwaitRows:
		// A row can begin with the same byte only if it fills its packet.
		if b[0] != myEOF || m.length == myMaxPacket {
			return false
		}
		x.step = myAwaitResult
		return myStatus(m)&myMoreResults == 0
	}
	return true
}

// applyMySQLError applies the code of an error packet to x, and reports whether the packet is the last.
func applyMySQLError(x *exchange, code uint16) bool {
	if code == 0xffff {
		return false // MariaDB reports progress
	}
	x.fail(strconv.Itoa(int(code)))
	switch code {
	case 1064: // ER_PARSE_ERROR
		x.forgetStatement()
	case 1054: // ER_BAD_FIELD_ERROR
		x.Statement = cutBeforeValues(x.Statement)
	}
	return true
}

// startMySQLResult applies the first packet of a result, and reports whether it is the last.
func startMySQLResult(x *exchange, m *message) bool {
	switch m.body[0] {
	case myOK:
		x.step = myAwaitResult
		return myStatus(m)&myMoreResults == 0
	case myLocalFile:
		x.step = myAwaitFile
		return false
	}
	columns, rest := cutMySQLInt(m.body)
	if len(rest) == 1 && rest[0] == 0 {
		columns = 0 // the client has the definitions in its cache
	}
	x.step, x.count = myAwaitColumns, int(uint16(columns))
	return false
}

// myStatus returns the status flags of an OK or EOF packet.
func myStatus(m *message) uint16 {
	b := m.body[min(3, len(m.body)):]
	if m.length != 5 {
		_, b = cutMySQLInt(m.body[1:]) // affected rows
		_, b = cutMySQLInt(b)          // last insert ID
	}
	if len(b) < 2 {
		return 0
	}
	return binary.LittleEndian.Uint16(b)
}

// cutMySQLInt reads a length-encoded integer.
func cutMySQLInt(b []byte) (n uint64, rest []byte) {
	if len(b) == 0 {
		return 0, nil
	}
	if b[0] < 0xfc || b[0] == 0xff {
		return uint64(b[0]), b[1:]
	}
	var value [8]byte
	size := copy(value[:[...]int{2, 3, 8}[b[0]-0xfc]], b[1:])
	return binary.LittleEndian.Uint64(value[:]), b[1+size:]
}
