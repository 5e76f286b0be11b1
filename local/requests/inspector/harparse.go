package inspector

import (
	"bufio"
	"bytes"
	"cmp"
	"encoding/json"
	"encoding/json/jsontext"
	jsonv2 "encoding/json/v2"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"slices"
	"strings"
	"unicode/utf8"

	"trivet/internal/format"
)

// Limits of a HAR file that is read.
const (
	// maxFileBytes exceeds the size of an export, because browsers include every image.
	maxFileBytes = 2 * maxHAR
	maxEntries   = 50_000
	// maxListItems limits each list within an entry, such as its headers.
	maxListItems = 10_000
)

// harOptions accept what package json does. Its way to report errors would take a further pass, over a whole file in memory.
var harOptions = jsonv2.JoinOptions(json.DefaultOptionsV1(), json.ReportErrorsWithLegacySemantics(false))

var errLongList = fmt.Errorf("a request has a list of more than %d items", maxListItems)

// A harList is a list within an entry. Its items take far more memory than text, so their number is limited.
type harList[T any] []T

// UnmarshalJSONFrom implements [jsonv2.UnmarshalerFrom].
func (l *harList[T]) UnmarshalJSONFrom(d *jsontext.Decoder) error {
	const usualItems = 8
	*l = nil
	if d.PeekKind() == '[' {
		*l = harList[T]{} // an empty list of repeats differs from none
	}
	return eachItem(d, func() error {
		if len(*l) == maxListItems {
			return errLongList
		}
		*l = append(slices.Grow(*l, usualItems-min(len(*l), usualItems)), *new(T))
		return jsonv2.UnmarshalDecode(d, &(*l)[len(*l)-1])
	})
}

// eachItem calls read for each item of the array, or the null, that is next in d. read must consume the item.
func eachItem(d *jsontext.Decoder, read func() error) error {
	if d.PeekKind() != '[' {
		return jsonv2.UnmarshalDecode(d, new([]struct{}))
	}
	_, err := d.ReadToken()
	for err == nil && d.PeekKind() != ']' {
		err = read()
	}
	if err == nil {
		_, err = d.ReadToken()
	}
	return err
}

// An entryVisitor takes the entries of a file one by one.
type entryVisitor struct {
	// visit gets each entry and its text, which are valid until visit returns, and the offset of that text.
	visit func(entry *harEntry, text []byte, offset int64) error
	entry harEntry
	found bool
	count int
	// err is about an entry, and has ended the decoding.
	err error
	// refusal is the first error of visit. The decoding goes on, because a fault of the whole file says more.
	refusal error
}

// UnmarshalJSONFrom implements [jsonv2.UnmarshalerFrom].
func (v *entryVisitor) UnmarshalJSONFrom(d *jsontext.Decoder) error {
	v.found = d.PeekKind() == '['
	index := -1
	return eachItem(d, func() error {
		index++
		text, err := d.ReadValue()
		if err != nil || text.Kind() == 'n' {
			return err
		}
		v.err = v.add(text, index, d.InputOffset()-int64(len(text)))
		return v.err
	})
}

func (v *entryVisitor) add(text []byte, index int, offset int64) error {
	v.count++
	if v.count > maxEntries {
		return fmt.Errorf("it has more than %d requests", maxEntries)
	}
	if err := v.entry.parse(text); err != nil {
		return explainJSON(text, err, fmt.Sprint("log.entries.", index))
	}
	if v.refusal == nil {
		v.refusal = v.visit(&v.entry, text, offset)
	}
	return nil
}

// A harFile is a HAR file whose entries have the type T.
type harFile[T any] struct{ Log struct{ Entries T } }

// parseHAR calls visit, as [entryVisitor] describes it, for each entry of a file. It holds only one entry in memory.
func parseHAR(file *io.SectionReader, visit func(entry *harEntry, text []byte, offset int64) error) error {
	var f harFile[entryVisitor]
	entries := &f.Log.Entries
	entries.visit = visit
	switch err := jsonv2.UnmarshalRead(bufio.NewReaderSize(file, readBufferBytes), &f, harOptions); {
	case entries.err != nil:
		return entries.err
	case err != nil:
		// Only the whole text tells the line of a mistake.
		data := make([]byte, file.Size())
		_, _ = file.ReadAt(data, 0) // which has worked, or else err says why not
		if _, isRead := errors.AsType[*fs.PathError](err); !isRead {
			err = cmp.Or(json.Unmarshal(data, new(harFile[[]struct{}])), err)
		}
		return explainJSON(data, err, "")
	case !entries.found:
		return errors.New("it is not a HAR file: log.entries is missing")
	}
	return entries.refusal
}

// parse replaces h with the entry in text. Its errors are those of package json, or else final.
func (h *harEntry) parse(text []byte) error {
	*h = harEntry{}
	err := jsonv2.Unmarshal(text, h, harOptions)
	if errors.Is(err, errLongList) {
		return errLongList
	}
	if err != nil { // package json goes on after a member of another type, and so finds the version
		err = json.Unmarshal(text, h)
	}
	if h.Source != nil && h.Source.Version > harSourceVersion { // which explains such a member
		return format.Check("it", h.Source.Version, harSourceVersion)
	}
	h.garbled = !utf8.Valid(text) && strings.Contains(fmt.Sprint(h.Request, h.Response), string(utf8.RuneError))
	return err
}

// explainJSON describes an error from decoding data, which is at path in the file.
func explainJSON(data []byte, err error, path string) error {
	if syntax, ok := errors.AsType[*json.SyntaxError](err); ok {
		return fmt.Errorf("it is not a valid HAR file: line %d: %w", 1+bytes.Count(data[:syntax.Offset], []byte("\n")), err)
	}
	if mismatch, ok := errors.AsType[*json.UnmarshalTypeError](err); ok {
		path = strings.Trim(path+"."+mismatch.Field, ".")
		return fmt.Errorf("it is not a valid HAR file: unexpected %s in %s", mismatch.Value, cmp.Or(path, "place of an object"))
	}
	return err
}
