//go:build linux

package requests

const (
	// maxQuery is how much of a statement is read, in bytes.
	maxQuery = 16 << 10
	// preparedLimit bounds each cache of statements of a connection, in bytes.
	preparedLimit = 384 << 10
)

// A statement is redacted SQL and its first word.
type statement struct{ verb, text string }

// unknownStatement stands for a statement that was prepared before the first event.
var unknownStatement = statement{verb: "EXECUTE"}

func (t *Tracker) statement(sql []byte, dialect sqlDialect, truncated bool) statement {
	var verb string
	t.scratch, verb = appendSQL(t.scratch[:0], sql, dialect, truncated)
	if verb == "" {
		return statement{verb: "QUERY"}
	}
	return statement{verb, t.intern(t.scratch)}
}

// forgetStatement keeps only the verb of a statement that the server has not understood. What looks like
// a name in it may be a value with the wrong quotes, or with none.
func (x *exchange) forgetStatement() {
	if x.Statement != "" {
		x.Statement = x.Operation + " " + ellipsis
	}
}

// startsSQL reports whether b is the start of a statement or of a comment.
func startsSQL(b []byte, dialect sqlDialect) bool {
	var buf [128]byte
	b = b[:min(len(b), 64)]
	_, verb := appendSQL(buf[:0], b, dialect, true)
	return verb != "" || (len(b) >= 2 && (string(b[:2]) == "/*" || string(b[:2]) == "--"))
}

// prepared holds statements by name or ID. When it is full, it forgets arbitrary statements.
type prepared struct {
	byName map[string]statement
	// used is the sum of preparedSize.
	used int
}

func (p *prepared) size() int { return p.used }

func (p *prepared) get(name []byte) statement {
	if s, ok := p.byName[string(name)]; ok {
		return s
	}
	return unknownStatement
}

func (p *prepared) put(name []byte, s statement) {
	if p.byName[string(name)] == s {
		return
	}
	p.remove(string(name))
	for evicted := range p.byName {
		if p.used < preparedLimit {
			break
		}
		p.remove(evicted)
	}
	if p.byName == nil {
		p.byName = make(map[string]statement)
	}
	p.byName[string(name)] = s
	p.used += preparedSize(len(name), s)
}

func (p *prepared) remove(name string) {
	if s, ok := p.byName[name]; ok {
		delete(p.byName, name)
		p.used -= preparedSize(len(name), s)
	}
}

func preparedSize(name int, s statement) int { return 128 + name + len(s.text) }
