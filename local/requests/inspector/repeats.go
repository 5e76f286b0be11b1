package inspector

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"

	"trivet/client/capture"
)

// repeatsSuffix follows the ID in the name of the file that has the repeats of a request, as a list of [harRepeat].
// The list is empty unless an earlier release has written it, because a catch sends nothing.
const repeatsSuffix = ".repeats"

// A harRepeat is a further answer to the request of an entry. It has those members of an entry that differ.
type harRepeat struct {
	StartedDateTime string          `json:"startedDateTime"`
	Time            float64         `json:"time"`
	Response        json.RawMessage `json:"response"`
}

// MarkOwn records that a request of the run was answered by a program that its user edits in place. See [Request.Repeats].
func (r *Run) MarkOwn(id string) error { return r.saver.archive.write(id+repeatsSuffix, []byte("[]")) }

// convertEntry decodes the entry for e into v.
func convertEntry(id string, e *capture.Exchange, v any) error {
	data, err := encodeHAREntry(id, e, nil)
	if err != nil {
		return err
	}
	return json.Unmarshal(data, v)
}

// readRepeats returns nil unless the request is from the user's own program. The caller has checked id.
func (a archive) readRepeats(id string) (repeats []harRepeat, _ error) {
	data, err := os.ReadFile(a.path(id + repeatsSuffix))
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	} else if err == nil {
		err = json.Unmarshal(data, &repeats)
	}
	return repeats, err
}

// describeRepeats returns the exchanges that the request of h forms with each of repeats. name labels them.
func (h harEntry) describeRepeats(name string, repeats []harRepeat) (details []Detail, _ error) {
	if repeats != nil {
		details = []Detail{}
	}
	for _, repeat := range repeats {
		h.StartedDateTime, h.Time, h.Response = repeat.StartedDateTime, repeat.Time, harHalf{}
		if err := json.Unmarshal(repeat.Response, &h.Response); err != nil {
			return nil, fmt.Errorf("a repeated response is damaged: %w", err)
		}
		r := h.toRequest(name)
		if r.Damaged {
			return nil, r.Err
		}
		details = append(details, r.Detail)
	}
	return details, nil
}
