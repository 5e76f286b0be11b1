package modbundle

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"net/netip"
	"slices"
	"strconv"
	"strings"

	"trivet/internal/config"
	"trivet/rowset"
)

// MaxGuestInput limits an event for a guest, and all its parameters, in bytes.
const MaxGuestInput = 64 << 10

// A GuestParam is a field of the struct that a guest receives when it starts.
type GuestParam struct {
	Name string `json:"name"`
	// Type is a number, bool, duration, ip, text[N] or an array of integers.
	Type Type `json:"type"`
	// Offset is in bytes. If it is 0, the field directly follows the previous one.
	Offset int `json:"offset,omitempty"`
}

// GuestParamNames returns the names of [Manifest.GuestParams].
func (m *Manifest) GuestParamNames() (names []string) {
	for _, p := range m.GuestParams {
		names = append(names, p.Name)
	}
	return names
}

// EncodeGuestParams returns the struct that the guest receives. A field that [Manifest.Params]
// does not set is zero.
func (m *Manifest) EncodeGuestParams() (out []byte, _ error) {
	for _, p := range m.GuestParams {
		size, _, valid := p.Type.Layout()
		offset := cmp.Or(p.Offset, len(out))
		if !valid || !isIdentifier(p.Name) || offset < len(out) || offset > MaxGuestInput-size {
			return nil, fmt.Errorf("guest parameter %q: want a plain name, a valid type and room within %d bytes", p.Name, MaxGuestInput)
		}
		out = append(out, make([]byte, offset+size-len(out))...)
		if text, ok := m.Params[p.Name]; ok {
			if err := p.Type.encode(out[offset:], string(text)); err != nil {
				return nil, fmt.Errorf("parameter %s: invalid value %q: %w", p.Name, text, err)
			}
		}
	}
	return out, nil
}

// encode parses text into out, which is zero and has the size of t.
func (t Type) encode(out []byte, text string) error {
	elem, n, _ := t.Array()
	switch {
	case elem == "text":
		if copy(out, text) == n { // the last byte must remain NUL
			return fmt.Errorf("want at most %d bytes, or a larger size in the guest", n-1)
		}
		return nil
	case Type(elem).IsInteger():
		items := strings.Split(text, ",")
		if len(items) > n {
			return fmt.Errorf("want at most %d elements", n)
		}
		var err error
		for i, item := range items {
			err = cmp.Or(err, Type(elem).encode(out[i*len(out)/n:][:len(out)/n], strings.TrimSpace(item)))
		}
		return err
	case t == "ip":
		addr, err := netip.ParseAddr(text)
		if err != nil {
			return errors.New("want an IP address")
		}
		*(*[16]byte)(out) = addr.As16()
		return nil
	}
	word, want, err := t.parseWord(text, 8*len(out))
	if err != nil {
		return errors.New("want " + want)
	}
	copy(out, binary.LittleEndian.AppendUint64(nil, word))
	if strings.HasPrefix(string(t), "be") {
		slices.Reverse(out)
	}
	return nil
}

// parseWord returns the bits of a scalar, and a description of its valid values.
func (t Type) parseWord(text string, bits int) (word uint64, want string, err error) {
	limit := uint64(math.MaxUint64) >> max(64-bits, 0)
	switch t.Logical() {
	case rowset.Uint:
		word, err = strconv.ParseUint(text, 0, bits)
		return word, fmt.Sprint("an integer from 0 to ", limit), err
	case rowset.Int:
		n, err := strconv.ParseInt(text, 0, bits)
		return uint64(n), fmt.Sprintf("an integer from -%d to %d", limit/2+1, limit/2), err
	case rowset.Float:
		f, err := strconv.ParseFloat(text, bits)
		if bits == 32 {
			return uint64(math.Float32bits(float32(f))), "a number", err
		}
		return math.Float64bits(f), "a number", err
	case rowset.Bool:
		on, err := config.ParseBool(text)
		if on {
			word = 1
		}
		return word, "true or false", err
	case rowset.Duration:
		d, err := config.ParseDuration(text)
		if d < 0 {
			err = strconv.ErrRange
		}
		return uint64(d), "a duration that is not negative, such as 250ms", err
	}
	return 0, fmt.Sprintf("a parameter of another type than %s, which cannot be set", t), errors.ErrUnsupported
}
