//go:build linux

package row

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"trivet/internal/module/modbundle"
	"trivet/rowset"
)

// AppendTricorder appends the row for one output of a Tricorder guest to encoded
// rows. It returns data unchanged if the output is empty or invalid.
//
// A single column receives the whole output. Otherwise the output must be a JSON
// object, whose members are matched to the columns by name.
func AppendTricorder(data []byte, columns []modbundle.Column, now time.Time, output []byte) ([]byte, error) {
	first := columns[0].Type.Logical()
	if first != rowset.Bytes {
		output, _, _ = bytes.Cut(output, []byte{0})
	}
	if len(output) == 0 {
		return data, nil
	}
	out := rowset.AppendNumber(data, uint64(now.UnixNano()))
	var err error
	if len(columns) > 1 || (first.Numeric() && output[0] == '{') {
		out, err = appendMembers(out, columns, output)
	} else {
		out, err = appendParsed(out, &columns[0], output)
	}
	if err != nil {
		return data, fmt.Errorf("guest output %.80q: %w", output, err)
	}
	return out, nil
}

func appendMembers(data []byte, columns []modbundle.Column, object []byte) (_ []byte, err error) {
	var members map[string]json.RawMessage
	if json.Unmarshal(object, &members) != nil {
		return nil, errors.New("want a JSON object with a member for each column")
	}
	matched := false
	for i := range columns {
		c := &columns[i]
		value, ok := members[cmp.Or(c.Field, c.Name)]
		matched = matched || ok
		if !ok || string(value) == "null" {
			data = rowset.AppendNull(data)
			continue
		}
		var text string
		// A JSON column keeps a string's quotes and escapes.
		if value[0] == '"' && c.Type.Logical() != rowset.JSON && json.Unmarshal(value, &text) == nil {
			value = []byte(text)
		}
		if data, err = appendParsed(data, c, value); err != nil {
			return nil, err
		}
	}
	if !matched {
		// A row of only NULLs would hide a mistake in the names.
		return nil, errors.New("no member has the name of a column")
	}
	return data, nil
}

// appendParsed appends a value of column c, given in text form.
func appendParsed(data []byte, c *modbundle.Column, text []byte) ([]byte, error) {
	switch t := c.Type.Logical(); {
	case t.Numeric():
		n, ok := parseNumber(t, strings.TrimSpace(string(text)))
		if !ok {
			return nil, fmt.Errorf("column %s: not a valid %s", c.Name, t)
		}
		return rowset.AppendNumber(data, n), nil
	case len(text) > c.Size():
		return nil, fmt.Errorf("column %s: %d bytes exceed the limit of %d", c.Name, len(text), c.Size())
	case t == rowset.JSON:
		var compact bytes.Buffer
		if err := json.Compact(&compact, text); err != nil {
			return nil, fmt.Errorf("column %s: invalid JSON: %w", c.Name, err)
		}
		text = bytes.ToValidUTF8(compact.Bytes(), []byte("\uFFFD"))
	}
	return rowset.AppendBytes(data, text), nil
}

func parseNumber(t rowset.Type, text string) (n uint64, ok bool) {
	switch t {
	case rowset.Bool:
		b, err := strconv.ParseBool(text)
		if b {
			n = 1
		}
		return n, err == nil
	case rowset.Time:
		for _, layout := range []string{time.DateOnly, time.DateTime, time.RFC3339} {
			if at, err := time.Parse(layout, text); err == nil {
				return uint64(at.UnixNano()), time.Unix(0, at.UnixNano()).Equal(at)
			}
		}
	case rowset.Int:
		if i, err := strconv.ParseInt(text, 10, 64); err == nil {
			return uint64(i), true
		}
		// JSON libraries write large integers with an exponent.
		f, err := strconv.ParseFloat(text, 64)
		return uint64(int64(f)), err == nil && f == float64(int64(f)) && max(f, -f) < 1<<53
	}
	return 0, false
}
