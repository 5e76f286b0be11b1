package inspector

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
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

// A harList is a list within an entry. Its items take far more memory than text, so it counts them first.
type harList[T any] []T

// UnmarshalJSON implements [json.Unmarshaler].
func (l *harList[T]) UnmarshalJSON(data []byte) error {
	var items []struct{}
	if len(data) > maxListItems {
		_ = json.Unmarshal(data, &items) // the next call reports any error
	}
	if len(items) > maxListItems {
		return fmt.Errorf("a request has a list of more than %d items", maxListItems)
	}
	return json.Unmarshal(data, (*[]T)(l))
}

// parseHAR returns the entries of a file's text. None is nil.
func parseHAR(data []byte) ([]*harEntry, error) {
	// Package json skips the items for which an array has no room.
	var file struct {
		Log struct{ Entries *[maxEntries + 1]*harEntry }
	}
	err := json.Unmarshal(data, &file)
	if file.Log.Entries == nil {
		return nil, cmp.Or(explainJSON(data, err), errors.New("it is not a HAR file: log.entries is missing"))
	}
	entries := slices.DeleteFunc(file.Log.Entries[:], func(e *harEntry) bool { return e == nil })
	if len(entries) > maxEntries {
		return nil, fmt.Errorf("it has more than %d requests", maxEntries)
	}
	isUTF8 := utf8.Valid(data)
	for _, entry := range entries {
		if entry.Source != nil && entry.Source.Version > harSourceVersion { // which explains a member of another type
			return nil, format.Check("it", entry.Source.Version, harSourceVersion)
		}
		entry.garbled = !isUTF8 && strings.Contains(fmt.Sprint(entry.Request, entry.Response), string(utf8.RuneError))
	}
	return entries, explainJSON(data, err)
}

// explainJSON describes an error from decoding data, which may be nil.
func explainJSON(data []byte, err error) error {
	if syntax, ok := errors.AsType[*json.SyntaxError](err); ok {
		return fmt.Errorf("it is not a valid HAR file: line %d: %w", 1+bytes.Count(data[:syntax.Offset], []byte("\n")), err)
	}
	if mismatch, ok := errors.AsType[*json.UnmarshalTypeError](err); ok {
		return fmt.Errorf("it is not a valid HAR file: unexpected %s in %s", mismatch.Value, cmp.Or(mismatch.Field, "place of an object"))
	}
	return err
}
